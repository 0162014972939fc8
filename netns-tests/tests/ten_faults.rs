//! Causes ten faults, and checks for each that one `arctic` command identifies the cause to a user with no other
//! information.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use netns_tests::agent::{Agent, AgentSettings, Cli, SmallDisk};
use netns_tests::cluster::{serve_with, up_and_join};
use netns_tests::lab::Lab;
use netns_tests::topology::{CLIENT, Profile, SERVER_DIRECT, TwoSites, at};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::{BULK_PORT, DEADLINE, DIRECT_NET, PRODUCT, SetOnDrop, wait};
use netns_tests::{bulk, clock};

/// Repeats a command until its output contains all of `words`, because the agent needs time to notice a fault. Returns
/// the output.
#[track_caller]
fn assert_identifies(operator: &Cli, fault: &str, command: &str, words: &[&str]) -> String {
    let arguments: Vec<&str> = command.split(' ').collect();
    let mut screen = String::new();
    let took = wait(&format!("{fault}: arctic {command}"), DEADLINE, || -> Result<()> {
        let output = operator.run(&arguments)?;
        screen = format!("{}{}", output.stdout, output.stderr);
        let missing: Vec<_> = words.iter().filter(|word| !screen.contains(**word)).collect();
        ensure!(missing.is_empty(), "{missing:?} not in:\n{screen}");
        Ok(())
    });
    println!("== {fault}, reported after {took:.1?}\n$ arctic {command}\n{screen}");
    screen
}

/// Repeats a transfer for as long as `check` runs.
fn under_load(transfer: impl Fn() -> Result<()> + Sync, check: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stopping = SetOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                transfer().unwrap();
            }
        });
        check();
    });
}

/// A test that is slow because it causes ten faults one after the other, and the agent needs ten seconds or more to
/// detect several of them.
mod slow {
    use super::*;

    #[test]
    fn each_of_ten_faults_is_identified_by_one_command() {
        require!(PRODUCT);
        let sites = TwoSites::build(Lab::new("faults").unwrap(), Profile::CONTINENT, 1).unwrap();
        let (scratch, wan) = (sites.lab.scratch(), sites.wan.as_ref().unwrap());
        let license = scratch.join("license.json");
        Vendor::find().unwrap().issue(&Grant { days: 5, ..Grant::default() }, &license).unwrap();
        let operator = Cli::new(&sites.london, &scratch.join("operator")).unwrap();
        let settings = |name: &str| AgentSettings::new(scratch, name);
        let london = Agent::start(&sites.london, settings("london")).unwrap();
        let _tokyo = Agent::start(&sites.tokyo, settings("tokyo")).unwrap();
        let mut ahead = settings("oslo");
        ahead.environment.insert("LD_PRELOAD".into(), clock::off_by(scratch, 12).unwrap().display().to_string());
        let _oslo = Agent::start(&sites.server, ahead).unwrap();
        let [at_tokyo, at_oslo] =
            [&sites.tokyo, &sites.server].map(|host| Cli::new(host, &scratch.join("there")).unwrap());
        up_and_join((&operator, "london"), &[(&at_tokyo, "tokyo"), (&at_oslo, "oslo")], &license).unwrap();
        serve_with(&operator, &["--name", "lon-tyo"], &[DIRECT_NET]).unwrap();
        let _bulk = bulk::server(&sites.server, at(SERVER_DIRECT, BULK_PORT)).unwrap();

        assert_identifies(&operator, "an expiring license", "status", &["license expires at"]);
        assert_identifies(&operator, "a wrong clock", "doctor", &["clock.skew", "the clock of oslo"]);

        let closed = format!("test {}", at(SERVER_DIRECT, 9));
        assert_identifies(&operator, "a closed port", &closed, &["the server at 10.71.3.2:9 refused the connection"]);

        operator.ok(&["services", "create", "--target-peer", "oslo", "--name", "lon-osl"]).unwrap();
        let wrong = ["routes", "add", "--service", "lon-osl", "--dest-cidr", "10.71.3.2/32", "--wait"];
        operator.ok(&wrong).unwrap();
        let explain = format!("routes explain --src {CLIENT} --dst {SERVER_DIRECT}");
        assert_identifies(&operator, "a route to the wrong target", &explain, &["lon-osl", "oslo"]);
        operator.ok(&["services", "delete", "lon-osl", "--yes"]).unwrap();

        sites.london.sh("ip rule add priority 5 lookup 52").unwrap();
        assert_identifies(&operator, "the rule of a VPN", "doctor", &["rule.before", "5: from all lookup 52"]);
        sites.london.sh("ip rule delete priority 5").unwrap();

        // The limit is so low that the slowest machine reaches it.
        operator.ok(&["services", "update", "lon-tyo", "--bandwidth-limit", "2Mbit", "--wait"]).unwrap();
        let server = at(SERVER_DIRECT, BULK_PORT);
        under_load(
            || bulk::download_whole(&sites.client, server, "cubic", 2_000_000),
            || {
                drop(assert_identifies(
                    &operator,
                    "a limit that is reached",
                    "doctor",
                    &["service.limit", "is limited to 2 Mbit/s"],
                ))
            },
        );

        wan.change(|conditions| conditions.loss = 0.05);
        let screen = assert_identifies(&operator, "a path that loses packets", "ping tokyo --count 100", &["LOSS"]);
        let words: Vec<&str> = screen.split_whitespace().collect();
        let losses = words.windows(2).filter(|pair| pair[1] == "%").filter_map(|pair| pair[0].parse::<f64>().ok());
        let loss = losses.fold(0.0, f64::max);
        // Late responses count as lost, so a slow machine can only raise the figure.
        assert!((2.0..100.0).contains(&loss), "the loss is 5 % in each direction, but ping shows {loss} %");
        wan.change(|conditions| conditions.loss = 0.0);

        operator
            .ok(&["services", "update", "lon-tyo", "--transport", "kcp", "--bandwidth-limit", "0", "--wait"])
            .unwrap();
        wan.change(|conditions| conditions.mtu_bytes = Some(1300));
        let mut largest = String::new();
        under_load(
            || bulk::push_exactly(&sites.client, server, 1, 1_000_000),
            || {
                wait("ping reports the path MTU", DEADLINE, || {
                    let planes: Vec<serde_json::Value> = operator.json(&["ping", "tokyo", "--count", "1"])?;
                    let kcp = planes.iter().find(|plane| plane["plane"] == "kcp");
                    let mtu = kcp.and_then(|plane| plane["mtu"].as_u64()).filter(|mtu| *mtu <= 1300);
                    ensure!(mtu.is_some(), "{planes:?}");
                    largest = mtu.map(|mtu| mtu.to_string()).unwrap_or_default();
                    Ok(())
                });
            },
        );
        assert_identifies(&operator, "a path that drops large packets", "ping tokyo", &["MTU", &largest]);
        wan.change(|conditions| conditions.mtu_bytes = None);

        let block = "table inet closed { chain input { type filter hook input priority 0; policy accept; \
            udp dport 51840 drop; udp sport 51840 drop; }; }";
        sites.tokyo.sh(&format!("nft '{block}'")).unwrap();
        assert_identifies(
            &operator,
            "a blocked UDP port",
            "ping tokyo",
            &["UDP is blocked", "no response over UDP", "does not respond to 2 of"],
        );
        sites.tokyo.sh("nft delete table inet closed").unwrap();

        assert!(london.stop().unwrap().success());
        let full = AgentSettings { disk: Some(SmallDisk::Full), ..settings("london") };
        let _london = Agent::start(&sites.london, full).unwrap();
        let screen = assert_identifies(&operator, "a full disk", "doctor", &["disk.free", "is full"]);
        assert!(
            !screen.contains("path.api"),
            "an agent that has just started must not report its peers as unreachable:\n{screen}"
        );
    }
}
