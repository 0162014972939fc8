//! Tests `arctic top` on a pseudo-terminal (via util-linux `script`).

use crate::fake::{FakeAgent, LONDON, Workstation, london};
use serde_json::json;
use std::{
    io::{Read, Write},
    process::{Command, Stdio},
};

/// The terminal escape sequence with which `arctic top` restores the previous screen and the cursor.
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";

/// Starts a fake agent.
fn lab() -> (FakeAgent, Workstation) {
    let agent = FakeAgent::start();
    let traffic = json!({"bps_to_target": 8_100_000, "bps_to_source": 0, "bytes_to_target": 9, "bytes_to_source": 1,
        "connections": 1, "connections_total": 1, "refused_total": 0});
    let flow = json!({"id": "1-1", "client": "10.71.1.2:40000", "destination": "10.71.2.2:443", "service_name": "l2t",
        "state": "open", "bps_to_target": 8_100_000, "bps_to_source": 0, "bytes_to_target": 9, "bytes_to_source": 1});
    agent
        .on("GET /v1/cluster/identity", 200, json!({"peer_id": LONDON}))
        .on(&format!("GET /v1/peers/{LONDON}"), 200, london())
        .on("GET /v1/traffic", 200, json!({"services": [{"id": "svc_1", "name": "l2t", "traffic": traffic}]}))
        .on("GET /v1/flows?busiest=true&limit=200", 200, json!({"flows": [flow], "open": 1}))
        .on("GET /v1/flows?busiest=true&limit=24", 200, json!({"flows": [flow], "open": 1}));
    let station = Workstation::with_cluster(&[(LONDON, agent.port)]);
    (agent, station)
}

#[test]
fn without_a_terminal_top_suggests_arctic_flows() {
    let (_agent, station) = lab();
    let ran = station.run("top");
    ran.says("hint: use `arctic flows`");
    ran.fails(2, "Error: arctic top needs a terminal");
}

#[test]
fn the_terminal_is_restored_however_top_ends() {
    for (typed, signal, status) in
        [("sspq", None, 0), ("\x03", None, 130), ("\x1c", None, 131), ("", Some("TERM"), 143), ("", Some("HUP"), 129)]
    {
        let (_agent, station) = lab();
        let pid = station.path("pid");
        let top = format!("echo $$ > '{}'; exec '{}' top", pid.display(), env!("CARGO_BIN_EXE_arctic"));
        // `stty` prints the terminal settings before and after the command.
        let line =
            format!("trap : INT QUIT; stty; sh '{}'; status=$?; stty; exit $status", station.file("top.sh", &top));
        let mut script = Command::new("script");
        script.args(["-q", "-e", "-f", "-c", &line, "/dev/null"]).env("HOME", station.path("")).env("SHELL", "/bin/sh");
        script.env("TERM", "xterm").env("NO_COLOR", "1").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = script.spawn().expect("these tests need `script` of util-linux");
        let (mut out, mut seen, mut buffer) = (child.stdout.take().unwrap(), String::new(), [0; 4096]);
        let mut read = |seen: &mut String| {
            let length = out.read(&mut buffer).unwrap();
            seen.push_str(&String::from_utf8_lossy(&buffer[..length]));
            length > 0
        };
        while !seen.contains("sorted by rate") {
            assert!(read(&mut seen), "{seen}");
        }
        assert!(seen.contains("8.1Mbit") && seen.contains("10.71.1.2:40000"), "{seen}");
        assert!(!seen.contains("\x1b[K"), "erasing after a full line removes its last character: {seen}");
        let mut keys = child.stdin.take().unwrap();
        keys.write_all(typed.as_bytes()).unwrap();
        if let Some(signal) = signal {
            let pid = std::fs::read_to_string(&pid).unwrap();
            // Every shell has this command, but not every system has the program.
            assert!(Command::new("sh").arg("-c").arg(format!("kill -s {signal} {pid}")).status().unwrap().success());
        }
        while read(&mut seen) {}
        assert_eq!(child.wait().unwrap().code(), Some(status), "{seen}");
        let (before, rest) = seen.split_once("\x1b[?1049h").unwrap();
        let (_, after) = rest.split_once(LEAVE).unwrap_or_else(|| panic!("{rest}"));
        assert_eq!(before, after, "the terminal settings are restored");
    }
}
