//! Tests joining, deletion and rejoining with three real agents and the real CLI.

use std::net::IpAddr;

use anyhow::ensure;
use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::cluster::wait_for_table;
use netns_tests::lab::{Host, Lab};
use netns_tests::topology::{API_PORT, ThreeSites};
use netns_tests::vendor::default_license;
use netns_tests::world::{DEADLINE, PRODUCT, wait};
use serde_json::Value;

/// Three single-peer clusters of one customer. Each host has a CLI, and all CLIs share one config file.
struct Trio {
    london: (Agent, Cli),
    tokyo: (Agent, Cli),
    oslo: (Agent, Cli),
    sites: ThreeSites,
}

impl Trio {
    fn bootstrapped(name: &str) -> Trio {
        let sites = ThreeSites::build(Lab::new(name).unwrap()).unwrap();
        let scratch = sites.lab.scratch();
        let license = default_license(scratch);
        let start = |host: &Host, address: IpAddr| {
            let agent = Agent::start(host, AgentSettings::new(scratch, host.name())).unwrap();
            let operator = Cli::new(host, &scratch.join("operator")).unwrap();
            let (url, license) = (format!("http://{address}:{API_PORT}"), license.to_str().unwrap());
            let bootstrap = ["bootstrap", "--url", &url, "--license-file", license, "--name", host.name()];
            operator.ok(&bootstrap).unwrap();
            (agent, operator)
        };
        Trio {
            london: start(&sites.london, ThreeSites::LONDON),
            tokyo: start(&sites.tokyo, ThreeSites::TOKYO),
            oslo: start(&sites.oslo, ThreeSites::OSLO),
            sites,
        }
    }
}

fn url(address: IpAddr) -> String {
    format!("http://{address}:{API_PORT}")
}

/// Returns the sorted names of the healthy peers that the agent at `address` lists.
fn healthy(operator: &Cli, address: IpAddr) -> Vec<String> {
    let peers: Vec<Value> = operator.json(&["peers", "list", "--url", &url(address)]).unwrap_or_default();
    let names = peers.iter().filter(|peer| peer["status"] == "healthy").filter_map(|peer| peer["self_name"].as_str());
    let mut names: Vec<String> = names.map(str::to_owned).collect();
    names.sort();
    names
}

#[track_caller]
fn eventually<T: PartialEq + std::fmt::Debug>(what: &str, expected: T, read: impl Fn() -> T) {
    wait(what, DEADLINE, || {
        let seen = read();
        ensure!(seen == expected, "{seen:?} is not {expected:?}");
        Ok(())
    });
}

// accepts: 000-05, 000-11
#[test]
fn a_third_peer_joins_by_voucher_and_after_deletion_only_an_operator_re_adds_it() {
    require!(PRODUCT);
    let trio = Trio::bootstrapped("trio");
    let operator = &trio.london.1;
    let everyone = ["london", "oslo", "tokyo"].map(str::to_owned).to_vec();
    for (address, name) in [(ThreeSites::TOKYO, "tokyo"), (ThreeSites::OSLO, "oslo")] {
        operator.ok(&["peers", "add", &format!("{address}:{API_PORT}"), "--name", name]).unwrap();
    }
    for (host, address) in [(&trio.tokyo.1, ThreeSites::TOKYO), (&trio.oslo.1, ThreeSites::OSLO)] {
        eventually("tokyo and oslo learn of each other via london", everyone.clone(), || healthy(host, address));
    }

    // The service is created via london, but oslo owns it and carries its traffic.
    let create = ["services", "create", "--source-peer", "oslo", "--target-peer", "tokyo", "--name", "osl-tyo"];
    operator.ok(&create).unwrap();
    operator.ok(&["routes", "add", "--service", "osl-tyo", "--dest-cidr", "198.18.0.0/16"]).unwrap();
    wait_for_table(&trio.sites.oslo, "198.18.0.0/16").unwrap();

    let states = |operator: &Cli, address| {
        let all = operator.json::<Vec<Value>>(&["services", "list", "--url", &url(address)]).unwrap();
        all.iter().filter_map(|service| service["state"].as_str().map(str::to_owned)).collect::<Vec<_>>()
    };
    eventually("the service is carried", vec!["active".to_owned()], || states(&trio.tokyo.1, ThreeSites::TOKYO));
    operator.ok(&["peers", "delete", "oslo", "--yes"]).unwrap();
    let others = vec!["london".to_owned(), "tokyo".to_owned()];
    for (host, address) in [(operator, ThreeSites::LONDON), (&trio.tokyo.1, ThreeSites::TOKYO)] {
        eventually("oslo is gone", others.clone(), || healthy(host, address));
        eventually("oslo's service is gone", Vec::<String>::new(), || states(host, address));
    }
    eventually("oslo captures nothing any more", false, || {
        trio.sites.oslo.sh("nft list ruleset").unwrap().contains("198.18.0.0/16")
    });

    let (oslo, tokyo) = (format!("{}:{API_PORT}", ThreeSites::OSLO), url(ThreeSites::TOKYO));
    operator.ok(&["peers", "add", &oslo, "--name", "oslo", "--url", &tokyo]).unwrap();
    for (host, address) in [(operator, ThreeSites::LONDON), (&trio.tokyo.1, ThreeSites::TOKYO)] {
        eventually("oslo is a member again", everyone.clone(), || healthy(host, address));
        eventually("oslo's service is active again", vec!["active".to_owned()], || states(host, address));
    }
}
