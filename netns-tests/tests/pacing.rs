//! Tests that the pacer for bulk `tcp` flows configures the kernel's sockets (dataplane.md §2).
//!
//! The pacer's unit tests check its decisions in virtual time, and `scripts/bench --check pacing` measures their
//! effect.

use std::io::{self, Write};
use std::net::{Shutdown, TcpStream};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::ensure;
use netns_tests::bulk;
use netns_tests::cluster::{Cluster, serve_with};
use netns_tests::lab::Lab;
use netns_tests::probe::require;
use netns_tests::service::TcpService;
use netns_tests::topology::{LONDON_WAN, Profile, SERVER, SERVER_NET, TwoSites, at};
use netns_tests::vendor::Grant;
use netns_tests::world::{BULK_PORT, DEADLINE, PRODUCT, wait};

const LINK: Profile = Profile { name: "narrow", rate_mbps: Some(20), ..Profile::CLEAN };
/// The one-way delay of the test's WAN. The agent paces a TCP flow only if the flow writes at least once in three RTTs.
/// With this long delay, the test's download writes often enough even if a busy machine slows it to a fifth of the
/// link's rate.
const ONE_WAY: Duration = Duration::from_millis(100);

/// Returns whether a line of `ss` shows `SO_MAX_PACING_RATE`, which it prints as `pacing_rate CURRENT/MAXIMUM`.
fn has_rate_cap(socket: &str) -> bool {
    socket.split("pacing_rate ").nth(1).and_then(|rest| rest.split(' ').next()).is_some_and(|rate| rate.contains('/'))
}

/// An endless download via a `tcp` service.
struct Download {
    stream: TcpStream,
    reader: Option<JoinHandle<io::Result<u64>>>,
    _server: TcpService,
    _cluster: Cluster,
    sites: TwoSites,
}

impl Download {
    fn start(name: &str) -> Download {
        let sites = TwoSites::build(Lab::new(name).unwrap(), LINK, 1).unwrap();
        // With Reno as the default, BBR or CUBIC on a socket proves that the agent chose it.
        sites.tokyo.sysctl("net/ipv4/tcp_congestion_control", "reno").unwrap();
        let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
        // The pacer does not change to CUBIC on a path that seems to lose packets at random, so the queue must not overflow.
        let wan = sites.wan.as_ref().unwrap();
        wan.change(|conditions| (conditions.delay, conditions.queue_bytes) = (ONE_WAY, Some(4 << 20)));
        let server = bulk::server(&sites.server, at(SERVER, BULK_PORT)).unwrap();
        serve_with(&cluster.operator, &["--transport", "tcp"], &[SERVER_NET]).unwrap();
        let mut stream = sites.client.run(|| TcpStream::connect(at(SERVER, BULK_PORT))).unwrap();
        writeln!(stream, "send cubic 1 0").unwrap();
        let mut input = stream.try_clone().unwrap();
        let reader = thread::spawn(move || io::copy(&mut input, &mut io::sink()));
        Download { stream, reader: Some(reader), _server: server, _cluster: cluster, sites }
    }

    /// Polls `ss` on the target peer, which sends the download, until the predicate `is_so` accepts the output line of
    /// a connection to the source peer.
    #[track_caller]
    fn wait_for_sender(&self, what: &str, within: Duration, is_so: fn(&str) -> bool) {
        wait(what, within, || {
            let sockets = self.sites.tokyo.sh(&format!("ss -HtinO state established dst {LONDON_WAN}"))?;
            ensure!(sockets.lines().any(is_so), "{sockets}");
            Ok(())
        });
    }

    fn wait_for_rate_cap(&self) {
        let is_capped = |socket: &str| socket.contains(" bbr ") && has_rate_cap(socket);
        self.wait_for_sender("the sender uses BBR with a rate cap", DEADLINE, is_capped);
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        // The download never ends cleanly, so the results are ignored.
        let _ = self.stream.shutdown(Shutdown::Both);
        let _ = self.reader.take().map(JoinHandle::join);
    }
}

#[test]
fn a_bulk_flow_uses_bbr_and_gets_a_rate_cap() {
    if require(&PRODUCT) {
        Download::start("pacing").wait_for_rate_cap();
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_bulk_flow_changes_to_cubic_behind_a_standing_queue() {
        if !require(&PRODUCT) {
            return;
        }
        let download = Download::start("standing-queue");
        download.wait_for_rate_cap();
        // To the sender, a longer path looks like a queue that other flows keep full however much it holds back.
        download.sites.wan.as_ref().unwrap().change(|conditions| conditions.delay = ONE_WAY * 3 / 2);
        // The pacer needs about 40 RTTs to decide, and starts again if the flow stalls.
        download.wait_for_sender("the sender uses CUBIC", 2 * DEADLINE, |socket| socket.contains(" cubic "));
    }
}
