//! Tests that the commands which Arctic prints add a server, and replace one that was reinstalled.

use anyhow::ensure;
use netns_tests::agent::{Agent, Cli};
use netns_tests::deadline::{DEADLINE, wait};
use netns_tests::recipe::Way;
use netns_tests::world::PRODUCT;
use serde_json::Value;
use std::time::Duration;

/// A killed peer counts as healthy for 30 s.
const SILENCE_NOTICED: Duration = Duration::from_secs(90);

/// Runs the command that `peers invite` prints on london, and returns its warnings.
fn join_as_printed(way: &Way, cli: &Cli, flag: &str) -> String {
    // The servers of the lab are near each other, so they would otherwise prefer the wire.
    if flag.starts_with("--inline") {
        way.shell("london").ok(&["sites", "update", "--carry-near"]).unwrap();
    }
    let printed = way.shell("london").ok(&["peers", "invite"]).unwrap();
    assert!(printed.starts_with(&format!("arctic up {flag}--join inv_")), "{printed}");
    let arguments = Vec::from_iter(printed.split_whitespace().skip(1).chain(["--name", "tokyo"]));
    let output = cli.run(&arguments).unwrap();
    let warnings = output.stderr.clone();
    output.ok().unwrap();
    warnings
}

#[track_caller]
fn wait_until_routed(cli: &Cli) {
    wait("both addresses of the other server are routed", DEADLINE, || {
        let list = cli.ok(&["sites", "list"])?;
        ensure!(list.matches(" routed ").count() == 2, "{list}");
        Ok(())
    });
}

// accepts: 128-2
#[test]
fn the_printed_command_gives_a_new_server_the_mode_of_its_inviter() {
    require!(PRODUCT);
    for flag in ["--inline", "--inline=wan0", "--host-to-host"] {
        let mut way = Way::two_servers(false).unwrap();
        way.type_in("london", &format!("arctic up --name london {flag}")).unwrap();
        let warnings = join_as_printed(&way, way.shell("tokyo"), &format!("{flag} "));
        assert!(!warnings.contains("peers delete"), "{warnings}");
        wait_until_routed(way.shell("london"));
    }
}

/// Sets up both hosts with `flag`, and lets tokyo join again with an empty disk. Returns its agent, its CLI and the command
/// that removes its former identity, which the join must have named.
fn reinstall_tokyo(way: &mut Way, flag: &str) -> (Agent, Cli, String) {
    way.type_in("london", &format!("arctic up {flag}--name london")).unwrap();
    join_as_printed(way, way.shell("tokyo"), flag);
    let old: Value = way.shell("london").json(&["peers", "get", "tokyo"]).unwrap();

    let lost = way.agent("tokyo");
    lost.process().signal(rustix::process::Signal::KILL).unwrap();
    lost.process().wait(DEADLINE).unwrap().expect("the agent exits");
    std::fs::remove_dir_all(lost.settings().data_dir()).unwrap();
    let agent = Agent::start(lost.host(), lost.settings().clone()).unwrap();
    let cli = Cli::new(lost.host(), &lost.settings().data_dir().with_file_name("new-home")).unwrap();

    let command = format!("arctic peers delete {}", old["id"].as_str().unwrap());
    let warnings = join_as_printed(way, &cli, flag);
    assert!(warnings.contains(&command), "{warnings}");
    (agent, cli, command)
}

// accepts: 128-2
#[test]
fn a_reinstalled_server_is_told_the_command_that_replaces_its_old_self() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    let (_agent, tokyo, command) = reinstall_tokyo(&mut way, "--inline ");
    let london = way.shell("london");

    for cli in [london, &tokyo] {
        wait("doctor names the command, and no other remedy for the old peer", SILENCE_NOTICED, || {
            let report = cli.run(&["doctor", "--json"])?.stdout;
            let wrong = ["peers update", "Remove the address", "Check that", "services get", "cluster sync"];
            ensure!(report.contains(&command) && !wrong.iter().any(|advice| report.contains(advice)), "{report}");
            Ok(())
        });
    }
    assert!(london.ok(&["sites", "list"]).unwrap().contains(&command));

    tokyo.ok(&Vec::from_iter(command.split(' ').skip(1).chain(["--yes"]))).unwrap();
    for cli in [london, &tokyo] {
        wait_until_routed(cli);
        assert!(!cli.run(&["doctor"]).unwrap().stdout.contains("peers delete"));
    }
}

// accepts: 128-2
#[test]
fn a_reinstalled_gateway_is_told_that_command_too() {
    require!(PRODUCT);
    reinstall_tokyo(&mut Way::two_servers(false).unwrap(), "");
}
