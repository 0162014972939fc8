//! Tests that all commands, the metrics and the events give the same answer about the traffic with an inline server.

use crate::inline::{host, inline_pair, start_echo, wait_for_output, wait_until_routed};
use crate::two_servers::{IPV4, IPV6, NAMES};
use anyhow::{Context, Result, ensure};
use netns_tests::deadline::{DEADLINE, poll, wait};
use netns_tests::house::{Mirror, PORT};
use netns_tests::lab::Host;
use netns_tests::recipe::Way;
use netns_tests::world::{PRODUCT, metric};
use serde_json::{Value, json};
use std::time::Duration;

/// The checks of a gateway's path fail after 10 s without UDP, and each agent reports its checks every 5 s.
const PATH_CHECKS_WITHIN: Duration = Duration::from_secs(15);

fn json_of(way: &Way, command: &str) -> Value {
    let words = Vec::from_iter(command.split(' ').chain(["-j"]));
    serde_json::from_str(&way.shell("london").run(&words).unwrap().stdout).unwrap()
}

fn text_of(way: &Way, command: &str) -> String {
    let output = way.shell("london").run(&Vec::from_iter(command.split(' '))).unwrap();
    Vec::from_iter(output.stdout.split_whitespace().chain(output.stderr.split_whitespace())).join(" ")
}

fn explain(source: &str, dest: &str, port: u16) -> String {
    format!("routes explain --src {source} --dst {dest} --dport {port}")
}

fn filter(host: &Host, hook: &str, rules: &str) {
    host.sh(&format!("nft 'table inet group {{ chain c {{ type filter hook {hook} priority 0; {rules}; }}; }}'"))
        .unwrap();
}

/// Returns what london says about its traffic with tokyo, if it says the same everywhere.
fn answer(way: &Way) -> Result<Value> {
    let of_peer = json_of(way, "peers get tokyo")["inline"].take();
    let offers = json_of(way, "sites list");
    let offer = offers.as_array().unwrap().iter().find(|offer| offer["peer_name"] == "tokyo").unwrap();

    let answers = [
        &json_of(way, "status")["inline"]["tokyo"],
        &json_of(way, "services get auto-london-to-tokyo")["inline"],
        &json_of(way, "services get auto-tokyo-to-london")["inline"],
    ];
    ensure!(answers.iter().all(|answer| **answer == of_peer), "{of_peer} against {answers:?}");
    let of_address = [
        &json_of(way, &explain(IPV4[0], IPV4[1], 7000))["inline"],
        &json_of(way, &explain(IPV4[1], IPV4[0], 7000))["inline"],
        &json_of(way, &format!("test {}:7000", IPV4[1]))["inline"],
    ];
    ensure!(of_address.iter().all(|answer| **answer == offer["inline"]), "{offer} against {of_address:?}");
    ensure!(["state", "reason", "fix"].iter().all(|key| offer["inline"][key] == of_peer[key]), "{offer}");
    Ok(of_peer)
}

#[track_caller]
fn wait_for_state(way: &Way, state: &str) -> Value {
    let mut found = Value::Null;
    wait(&format!("london says {state} everywhere"), DEADLINE, || {
        found = answer(way)?;
        ensure!(found["state"] == state, "{found}");
        Ok(())
    });
    assert_eq!(metric(&host(way, "london"), "arctic_inline_state", &[&format!("state=\"{state}\"")]), 1);
    found
}

// accepts: 128-1
#[test]
fn every_command_says_whether_traffic_is_carried_since_when_and_why_not() {
    require!(PRODUCT);
    let way = inline_pair();
    let _echo = start_echo(&way, IPV4[1]);
    let carried = wait_for_state(&way, "carried");
    assert!(text_of(&way, "status").contains("Inline tokyo: carried since "));
    let explained = json_of(&way, &explain(IPV4[0], IPV4[1], 7000));
    assert_eq!([&explained["result"], &explained["service_name"]], ["captured", "auto-london-to-tokyo"]);
    assert_eq!(json_of(&way, &explain(IPV4[0], IPV4[1], 8080))["result"], "excluded");
    assert_eq!(answer(&way).unwrap(), carried);

    way.shell("london").ok(&["down"]).unwrap();
    let paused = wait_for_state(&way, "paused");
    assert_eq!([&paused["reason"], &paused["fix"]], ["london is paused", "Run `arctic up` on london."]);
    assert!(paused["since"].as_str() >= carried["since"].as_str());
    assert_eq!(json_of(&way, "status")["state"], "paused");
    let tested = json_of(&way, &format!("test {}:7000", IPV4[1]));
    assert_eq!([&tested["result"], &tested["warnings"][0]], ["not_carried", "by the wire, the port is open"]);
    wait_for_output(&way, "london", &["events"], "london is paused");
    way.shell("london").ok(&["up"]).unwrap();

    way.shell("london").ok(&["services", "pause", "auto-london-to-tokyo"]).unwrap();
    wait_for_output(&way, "london", &["doctor"], "arctic services resume auto-london-to-tokyo");
    way.shell("london").ok(&["services", "resume", "auto-london-to-tokyo"]).unwrap();
    wait_until_routed(&way);

    for name in NAMES {
        way.shell(name).ok(&["sites", "update", "--no-carry-near"]).unwrap();
    }
    assert_eq!(wait_for_state(&way, "bypassed")["reason"], "tokyo is near, and the path loses nothing");
    assert_eq!(json_of(&way, "status")["state"], "ready");
    way.shell("london").ok(&["test", &format!("{}:7000", IPV4[1])]).unwrap();

    let added = text_of(&way, &format!("routes add {}/32 --via tokyo --class background", IPV4[1]));
    assert!(added.contains("no effect while the traffic with tokyo stays on the wire"), "{added}");
    assert!(!added.contains("local networks") && !text_of(&way, "status").contains("Fallback"), "{added}");
    let deleted = text_of(&way, "peers delete tokyo --yes");
    assert!(deleted.contains("service london-to-tokyo"), "{deleted}");
}

// accepts: 128-1
#[test]
fn blocked_udp_is_reported_as_traffic_in_clear_and_never_as_a_fallback_to_tcp() {
    require!(PRODUCT);
    let way = inline_pair();
    let _echo = start_echo(&way, IPV4[1]);
    filter(way.internet(), "forward", "meta l4proto udp drop");

    let failed = wait_for_state(&way, "failed");
    assert!(failed["fix"].as_str().unwrap().contains("UDP port 51840"), "{failed}");
    wait_for_output(&way, "london", &["doctor", "--all"], "traffic with london");
    let misleading = poll(PATH_CHECKS_WITHIN, || {
        let mut said = ["status", "doctor", "doctor --all"].into_iter().map(|command| text_of(&way, command));
        said.find(|said| !said.contains("travels in clear") || said.contains("to TCP")).context("all are right")
    });
    assert_eq!(misleading.ok(), None);

    let status = json_of(&way, "status");
    assert_eq!([&status["state"], &status["services"]], [&json!("degraded"), &json!({"active": 0, "total": 2})]);
    assert!(text_of(&way, "services list").contains(" failed"));
    assert!(!text_of(&way, "ping tokyo").contains("go over TCP"));
}

// accepts: 128-1
#[test]
fn test_tells_an_open_port_from_a_closed_one_and_names_the_firewall_that_blocks_one() {
    require!(PRODUCT);
    let way = inline_pair();
    let [london, tokyo] = NAMES.map(|name| host(&way, name));
    let _mirrors = [IPV4[1], IPV6[1]].map(|address| Mirror::start(&tokyo, address).unwrap());
    filter(way.internet(), "forward", "th dport 91 drop; tcp dport 92 reject with tcp reset; udp dport 92 reject");
    filter(&tokyo, "input", "th dport 93 drop");
    filter(&london, "output", "th dport 94 drop");

    let provider = json!(["refused", "path", "provider_firewall"]);
    let of_both = [
        (PORT, json!(["open", null, null])),
        (90, json!(["refused", "server", "exit_connection_refused"])),
        (91, provider.clone()),
        (92, provider),
        (94, json!(["refused", "firewall", "host_firewall"])),
    ];
    let silent = [
        ("", json!(["refused", "server", "exit_connection_timed_out"])),
        (" --udp", json!(["unanswered", null, null])),
    ];
    std::thread::scope(|scope| {
        for address in [IPV4[1].to_owned(), format!("[{}]", IPV6[1])] {
            for (flag, silent) in silent.clone() {
                for (port, expected) in of_both.clone().into_iter().chain([(93, silent)]) {
                    let (way, command) = (&way, format!("test {address}:{port}{flag}"));
                    scope.spawn(move || {
                        let found = json_of(way, &command);
                        assert_eq!(json!([found["result"], found["refused_by"], found["reason"]]), expected, "{found}");
                    });
                }
            }
        }
    });
    let attempts = json_of(&way, "flows --state refused");
    let closed = format!("{}:90", IPV4[1]);
    assert!(attempts.as_array().unwrap().iter().any(|flow| flow["destination"] == closed), "{attempts}");

    let said = text_of(&way, &format!("test {}:92", IPV4[1]));
    assert!(said.contains("Error: a firewall between the servers blocks"), "{said}");

    let route = format!("routes add {}/32 --via tokyo --ports tcp/{PORT} --direct", IPV4[1]);
    way.shell("london").ok(&Vec::from_iter(route.split(' '))).unwrap();
    wait_for_output(&way, "london", &["test", &format!("{}:{PORT}", IPV4[1])], "a direct route covers it");
    assert_eq!(json_of(&way, &explain(IPV4[0], IPV4[1], PORT))["result"], "excluded");
    assert_eq!(json_of(&way, &explain(IPV4[0], IPV4[1], 90))["result"], "captured");
}
