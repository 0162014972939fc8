//! Tests that a real agent keeps every change that its API has acknowledged, when it is killed under load or its disk
//! is full.

// These tests depend on real time.
#![allow(clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use netns_tests::agent::{Agent, AgentSettings, SmallDisk, http_get};
use netns_tests::cluster::{Cluster, serve_through_tokyo, wait_for_route};
use netns_tests::lab::{Host, Lab};
use netns_tests::service::{TcpService, seen_from};
use netns_tests::topology::{API_PORT, Profile, SERVER, SERVER_NET, TOKYO_LAN, TwoSites, at};
use netns_tests::vendor::Grant;
use netns_tests::world::{DEADLINE, MIRROR_PORT, PRODUCT, eventually, wait};
use serde_json::{Value, json};

const WRITERS: usize = 4;

fn api() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], API_PORT))
}

/// Sends an API request over loopback with the recovery token in the file `token`. Returns the status and the body.
fn call(method: &str, path: &str, token: &Path, body: Option<&Value>) -> Result<(u16, Value)> {
    let token = fs::read_to_string(token).context("reading the recovery token")?;
    let mut stream = TcpStream::connect_timeout(&api(), DEADLINE)?;
    stream.set_read_timeout(Some(DEADLINE))?;
    let body = body.map(Value::to_string).unwrap_or_default();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\nX-Arctic-Recovery: {}\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        api(),
        token.trim(),
        body.len()
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let status = response
        .split(' ')
        .nth(1)
        .and_then(|s| s.parse().ok())
        .context("the response is truncated before its status")?;
    let (_, body) = response.split_once("\r\n\r\n").context("the response is truncated")?;
    Ok((status, serde_json::from_str(body).unwrap_or(Value::Null)))
}

/// The routes that one writer (a test client of the API) expects its service to have, by destination. A writer keeps
/// adding a route and deleting an older one.
#[derive(Default)]
struct Known {
    /// The ids of the routes whose creation the agent's API has acknowledged.
    present: BTreeMap<String, u64>,
    /// The destination CIDRs of routes whose creation or deletion the test requested without getting a response. After
    /// the agent is killed, each of these routes may or may not exist.
    unacknowledged: BTreeSet<String>,
    next: u32,
}

struct Writer {
    path: String,
    number: usize,
    known: Mutex<Known>,
    acknowledged: AtomicU64,
}

impl Writer {
    /// Adds and deletes routes through the API until the agent is gone or `stop` is set.
    fn run(&self, token: &Path, stop: &AtomicBool) {
        let mut known = self.known.lock().unwrap();
        while !stop.load(Ordering::Relaxed) && self.one_write(&mut known, token).is_ok() {}
    }

    fn one_write(&self, known: &mut Known, token: &Path) -> Result<()> {
        if known.present.len() > 1 {
            let (dest, id) = known.present.pop_first().context("there are several routes")?;
            known.unacknowledged.insert(dest.clone());
            let (status, body) = call("DELETE", &format!("{}/{id}", self.path), token, None)?;
            assert_eq!(status, 204, "{body}");
            known.unacknowledged.remove(&dest);
        } else {
            known.next += 1;
            let dest = format!("10.{}.{}.{}/32", self.number, known.next / 256, known.next % 256);
            known.unacknowledged.insert(dest.clone());
            let (status, body) = call("POST", &self.path, token, Some(&json!({"routes": [{"dest_cidr": dest}]})))?;
            assert_eq!(status, 201, "{body}");
            known.unacknowledged.remove(&dest);
            known.present.insert(dest, body["route_ids"][0].as_u64().context("a route id")?);
        }
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Asserts that the restarted agent has lost no acknowledged route and has restored no deleted one. The agent's
    /// current routes then become the expected routes for the next check.
    fn check(&self, host: &Host, token: &Path, kill: usize) {
        let (status, body) = host.run(|| call("GET", &self.path, token, None)).unwrap();
        assert_eq!(status, 200, "{body}");
        let routes = body["routes"].as_array().cloned().unwrap_or_default();
        let found: BTreeMap<String, u64> =
            routes.iter().filter_map(|r| Some((r["dest_cidr"].as_str()?.to_owned(), r["id"].as_u64()?))).collect();
        let mut known = self.known.lock().unwrap();
        for dest in known.present.keys() {
            assert!(found.contains_key(dest), "kill {kill}: {dest} was acknowledged and is lost");
        }
        for dest in found.keys() {
            let may = known.present.contains_key(dest) || known.unacknowledged.contains(dest);
            assert!(may, "kill {kill}: {dest} was deleted and is back");
        }
        (known.present, known.unacknowledged) = (found, BTreeSet::new());
    }
}

#[test]
fn sigkill_loses_no_acknowledged_write() {
    kill_under_write_load(7);
}

fn kill_under_write_load(kills: usize) {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("kill9").unwrap(), Profile::CLEAN, 1).unwrap();
    let Cluster { london, tokyo: _tokyo, operator } = Cluster::form(&sites, &Grant::default()).unwrap();
    let writers: Vec<Arc<Writer>> = (0..WRITERS)
        .map(|number| {
            let service: Value = operator.json(&["services", "create", "--target-peer", "tokyo"]).unwrap();
            let path = format!("/v1/services/{}/routes", service["id"].as_str().unwrap());
            Arc::new(Writer { path, number, known: Mutex::default(), acknowledged: AtomicU64::new(0) })
        })
        .collect();
    let token = london.settings().recovery_token();
    let acknowledged = || writers.iter().map(|writer| writer.acknowledged.load(Ordering::Relaxed)).sum::<u64>();
    let mut agent = london;
    for kill in 0..kills {
        let before = acknowledged();
        let stop = Arc::new(AtomicBool::new(false));
        let load: Vec<_> = writers
            .iter()
            .map(|writer| {
                let (host, writer, token, stop) = (sites.london.clone(), writer.clone(), token.clone(), stop.clone());
                thread::spawn(move || host.run(|| writer.run(&token, &stop)))
            })
            .collect();
        eventually("a write is acknowledged", DEADLINE, || acknowledged() > before);
        // The delay varies, so that the kill hits different stages of a write.
        thread::sleep(Duration::from_millis((kill as u64 * 37) % 240));
        agent.kill().unwrap();
        stop.store(true, Ordering::Relaxed);
        load.into_iter().for_each(|writer| writer.join().unwrap());
        agent = Agent::start(&sites.london, AgentSettings::new(sites.lab.scratch(), "london")).unwrap();
        writers.iter().for_each(|writer| writer.check(&sites.london, &token, kill));
    }
}

#[test]
fn a_full_disk_rejects_writes_with_a_reason_and_the_agent_keeps_running() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("full").unwrap(), Profile::CLEAN, 1).unwrap();
    let Cluster { london, tokyo: _tokyo, operator } = Cluster::form(&sites, &Grant::default()).unwrap();
    let service: Value = operator.json(&["services", "create", "--target-peer", "tokyo"]).unwrap();
    let routes = format!("/v1/services/{}/routes", service["id"].as_str().unwrap());
    assert!(london.stop().unwrap().success());
    let mut settings = AgentSettings::new(sites.lab.scratch(), "london");
    settings.disk = Some(SmallDisk::Roomy);
    let (token, data_dir) = (settings.recovery_token(), settings.data_dir());
    let mut agent = Agent::start(&sites.london, settings).unwrap();
    let mut number = 0;
    let mut add = || {
        number += 1;
        let dest = format!("10.0.{}.{}/32", number / 256, number % 256);
        sites.london.run(|| call("POST", &routes, &token, Some(&json!({"routes": [{"dest_cidr": dest}]})))).unwrap()
    };
    assert_eq!(add().0, 201);
    // The small disk is mounted in the agent's own mount namespace, so the test reaches it via `/proc`.
    let inside = PathBuf::from(format!("/proc/{}/root{}", agent.process().pid(), data_dir.display()));
    let filler = inside.join("filler");
    fill(&filler);
    let mut acknowledged = 0;
    let (status, body) = loop {
        match add() {
            (201, _) => acknowledged += 1,
            refused => break refused,
        }
    };
    assert_eq!(status, 500, "{body}");
    for (field, part) in [("error", "not saved"), ("error", "full"), ("hint", "DATA_DIR")] {
        assert!(body[field].as_str().unwrap_or_default().contains(part), "{body}");
    }
    assert_eq!(http_get(&sites.london, api(), "/livez").unwrap().0, 200);
    assert_eq!(sites.london.run(|| call("GET", &routes, &token, None)).unwrap().0, 200, "reads still work");
    fs::remove_file(&filler).unwrap();
    assert_eq!(add().0, 201, "writes work again once space is free");
    println!("{acknowledged} writes succeeded after the disk was filled");
    assert!(agent.stop().unwrap().success());
}

#[test]
fn an_agent_starts_on_a_full_or_read_only_disk_and_runs_its_stored_services() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("nospace").unwrap(), Profile::CLEAN, 1).unwrap();
    let Cluster { london, tokyo: _tokyo, operator } = Cluster::form(&sites, &Grant::default()).unwrap();
    let any = SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT));
    let _mirror = TcpService::mirror(&sites.server, any).unwrap();
    let service = serve_through_tokyo(&operator, &[SERVER_NET]).unwrap();
    // Put the recovery token on the same disk as the database.
    let token = london.settings().data_dir().join("recovery.token");
    fs::copy(london.settings().recovery_token(), &token).unwrap();
    assert!(london.stop().unwrap().success());
    for disk in [SmallDisk::Full, SmallDisk::ReadOnly] {
        let mut settings = AgentSettings::new(sites.lab.scratch(), "london");
        settings.disk = Some(disk);
        settings.environment.insert("RECOVERY_TOKEN_PATH".to_owned(), token.display().to_string());
        let agent = Agent::start(&sites.london, settings).unwrap();
        wait_for_route(&sites.london, SERVER_NET).unwrap();
        assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN, "{disk:?}");
        wait(&format!("the agent is ready with a {disk:?} disk"), DEADLINE, || {
            let (status, why) = http_get(&sites.london, api(), "/readyz")?;
            ensure!(status == 200, "{why}");
            Ok(())
        });
        let routes = json!({"routes": [{"dest_cidr": "10.9.0.0/16"}]});
        let write = || call("POST", &format!("/v1/services/{service}/routes"), &token, Some(&routes));
        let (status, body) = sites.london.run(write).unwrap();
        assert!(status == 500 && body["error"].as_str().unwrap().contains("not saved"), "{disk:?}: {body}");
        let (_, known) = sites.london.run(|| call("GET", "/v1/cluster/status", &token, None)).unwrap();
        assert_eq!(known["findings"][0]["id"], "database.disk", "{disk:?}: {known}");
        assert!(agent.stop().unwrap().success());
    }
}

/// Writes to `file` until its file system is full.
fn fill(file: &Path) {
    let mut filler = fs::File::create(file).unwrap();
    for piece in [1 << 20, 4096, 512] {
        while filler.write_all(&vec![0; piece]).is_ok() {}
    }
}

/// Tests that are slow because they kill and restart the agent repeatedly. `ARCTIC_KILLS` sets the number of kills.
mod slow {
    use super::*;

    #[test]
    fn many_kills_lose_no_acknowledged_write() {
        kill_under_write_load(std::env::var("ARCTIC_KILLS").map_or(30, |kills| kills.parse().unwrap()));
    }
}
