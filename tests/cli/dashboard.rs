//! Tests that `arctic dashboard` prints a link with a new access token, and keeps the token out of the browser's
//! command line.

use crate::fake::{FakeAgent, LONDON, Workstation, mode, ran};
use std::fs;

#[test]
fn the_link_has_a_new_token_each_time() {
    let agent = FakeAgent::start();
    let station = Workstation::with_cluster(&[(LONDON, agent.port)]);
    assert_eq!(station.run("dashboard").ok().out, format!("{}/ui/#token=token-1\n", agent.url()));
    assert_eq!(station.run("dashboard -j").ok().json()["url"], format!("{}/ui/#token=token-2", agent.url()));
}

#[test]
fn the_browser_gets_a_private_file_instead_of_the_token() {
    let agent = FakeAgent::start();
    let station = Workstation::with_cluster(&[(LONDON, agent.port)]);
    let page = station.path(".cache/arctic/dashboard.html");
    let with_browser = |browser, args| ran(station.command(args).env("BROWSER", browser).output().unwrap()).ok();

    with_browser("/bin/false", &["dashboard", "--no-open"]);
    assert!(!page.exists());
    // The program that stands in for the browser prints an error that contains its argument, so stderr shows what the
    // CLI passed to it.
    let opened = with_browser("/bin/rmdir", &["dashboard"]);
    assert!(opened.err.contains(page.to_str().unwrap()) && !opened.err.contains("token-"), "{}", opened.err);
    assert!(fs::read_to_string(&page).unwrap().contains(opened.out.trim_end()));
    assert_eq!(mode(&page), 0o600);

    with_browser("/no/such/browser", &["dashboard"]).says("Open the link yourself.");
}

#[test]
fn without_a_credential_the_error_says_how_to_get_one() {
    let agent = FakeAgent::start();
    let failed = Workstation::new().args(&["dashboard", "--url", &agent.url()]);
    failed.fails(5, "Error: the dashboard needs a saved credential").says("arctic login");
}
