//! `arctic dashboard` prints a link that opens the dashboard signed in, and opens it if there is a browser.

use crate::cli::{
    args::Globals,
    client::exchange::{is_loopback, is_of_this_host},
    errors::CliError,
    files,
    session::{CliSession, given},
    values::{agent_url, is_https},
};
use serde_json::json;
use std::{
    env,
    ffi::OsString,
    io,
    process::{Command, Stdio},
};

pub(crate) async fn run(globals: &Globals, no_open: bool) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let (agent, token) = session.client.token_for_browser().await.map_err(|e| session.explain_guess(e))?;
    // On loopback, HTTPS would protect nothing and only make the browser warn about the certificate.
    let is_https =
        session.client.trust.uses_tls(&agent) && (!is_loopback(&agent) || given(&globals.url).is_some_and(is_https));
    let url = if is_https { format!("https://{agent}") } else { agent_url(&agent) };
    // A browser sends the fragment of a link to no server.
    let link = format!("{url}/ui/#token={token}");
    session.print_result(&link, json!({ "url": link }))?;
    session.log.hint("Anyone who has this link can act with your permissions for up to an hour.");
    if is_https {
        session
            .log
            .hint("If the browser does not trust the certificate, compare it with api.crt in the agent's DATA_DIR.");
    }
    match browser().filter(|_| !no_open) {
        Some(browser) => {
            if let Err(e) = open(&browser, &link) {
                session
                    .log
                    .warn(&format!("cannot start the browser {}: {e}. Open the link yourself.", browser.display()));
            }
        }
        None if is_of_this_host(&agent).await => session.log.hint(
            "To open the dashboard on another machine, put https:// and this host's name in the link, or forward the \
                 port with ssh -L.",
        ),
        None => {}
    }
    Ok(())
}

/// Returns the program that opens web pages, or `None` in a session without a display.
fn browser() -> Option<OsString> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    variable("BROWSER").or_else(|| variable("DISPLAY").or(variable("WAYLAND_DISPLAY")).map(|_| "xdg-open".into()))
}

/// Opens the dashboard's sign-in link in a browser. The link contains an access token and other users can read a
/// program's arguments, so the browser is given a private HTML file that redirects to the link.
fn open(browser: &OsString, link: &str) -> io::Result<()> {
    let page = files::cache_dir().ok_or_else(|| io::Error::other("HOME is not set"))?.join("dashboard.html");
    let link = link.replace('&', "&amp;").replace('"', "&quot;");
    files::write_private(&page, &format!("<!doctype html><meta http-equiv=\"refresh\" content=\"0;url={link}\">\n"))?;
    Command::new(browser).arg(page).stdin(Stdio::null()).stdout(Stdio::null()).spawn().map(drop)
}
