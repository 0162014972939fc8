//! Tests `arctic agent check`, which reports what would prevent an agent from running on this host.

use crate::fake::Workstation;
use serde_json::Value;
use std::net::TcpListener;

/// Runs `agent check -j` with the given settings, and returns its exit code and its results.
fn run_check(station: &Workstation, settings: &[(&str, &str)]) -> (i32, Vec<Value>) {
    let mut command = station.command(&["agent", "check", "-j"]);
    let ran = command.envs(settings.iter().copied()).output().unwrap();
    (ran.status.code().unwrap(), serde_json::from_slice(&ran.stdout).unwrap())
}

fn line<'a>(lines: &'a [Value], check: &str) -> &'a Value {
    lines.iter().find(|line| line["check"] == check).unwrap_or_else(|| panic!("no {check} in {lines:?}"))
}

#[test]
fn a_port_in_use_fails_until_the_suggested_setting_is_applied() {
    let station = Workstation::new();
    let taken = TcpListener::bind("[::]:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let (code, lines) = run_check(&station, &[("API_PORT", &port)]);
    let wrong = line(&lines, "API_PORT");
    assert_eq!((code, &wrong["ok"]), (1, &Value::Bool(false)), "{wrong}");
    assert!(wrong["text"].as_str().unwrap().contains(&format!("port {port}/tcp")), "{wrong}");
    let offered = wrong["fix"].as_str().unwrap().split_once("API_PORT=").unwrap().1.split(' ').next().unwrap();
    let (_, lines) = run_check(&station, &[("API_PORT", offered)]);
    assert_eq!((&line(&lines, "API_PORT")["ok"], &line(&lines, "API_PORT")["fix"]), (&Value::Bool(true), &Value::Null));
}

#[test]
fn the_check_tests_whether_the_data_directory_can_be_created_without_creating_it() {
    let station = Workstation::new();
    let (code, lines) = run_check(&station, &[("DATA_DIR", "/dev/null/arctic")]);
    assert_eq!((code, &line(&lines, "DATA_DIR")["ok"]), (1, &Value::Bool(false)));
    let new = station.path("a/b");
    let (_, lines) = run_check(&station, &[("DATA_DIR", &new.display().to_string())]);
    assert_eq!(line(&lines, "DATA_DIR")["ok"], true);
    assert!(!station.path("a").exists());
}

#[test]
fn each_line_of_text_begins_with_its_result_and_a_bad_setting_fails() {
    let ran = Workstation::new().command(&["agent", "check"]).env("API_PORT", "none").output().unwrap();
    let (out, err) = (String::from_utf8(ran.stdout).unwrap(), String::from_utf8(ran.stderr).unwrap());
    assert!(out.starts_with("WRONG  setting API_PORT=none: not a port"), "{out}");
    assert!(out.lines().all(|l| ["ok     ", "WRONG  ", "       "].iter().any(|start| l.starts_with(start))), "{out}");
    assert_eq!(ran.status.code(), Some(1));
    assert!(err.starts_with("Error: this host cannot run the agent"), "{err}");
}
