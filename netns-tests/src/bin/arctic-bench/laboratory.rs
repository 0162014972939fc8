//! One way over one link. Each has hosts and programs of its own, so that none inherits what another has learned of the
//! path, left on it or taken of memory.

use std::fs;
use std::net::{Ipv6Addr, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use netns_tests::agent::{Agent, AgentSettings};
use netns_tests::bulk::{self, Throughput};
use netns_tests::cluster::{Cluster, serve_with, wait_for_route};
use netns_tests::lab::{Host, Lab, Process};
use netns_tests::service::TcpService;
use netns_tests::topology::{Profile, SERVER_NET, TwoSites};
use netns_tests::vendor::Grant;
use netns_tests::wan::{Direction, Wan};
use netns_tests::world::{BULK_PORT, ECHO_PORT};

use crate::latency;
use crate::links::Link;
use crate::ways::Way;

const READY_WITHIN: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The WAN is quiet once so long it has carried no more than this, nor more than a tenth of what it can.
const QUIET_FOR: Duration = Duration::from_millis(700);
const QUIET_BYTES: u64 = 100_000;
const QUIET_WITHIN: Duration = Duration::from_secs(60);

pub struct Laboratory {
    pub way: Way,
    pub link: Link,
    agents: Vec<Agent>,
    rivals: Vec<Process>,
    _servers: [TcpService; 2],
    pub sites: TwoSites,
}

impl Laboratory {
    pub fn build(link: &Link, way: Way) -> Result<Laboratory> {
        let sites = sites(link)?;
        let any = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let servers = [bulk::server(&sites.server, any(BULK_PORT))?, TcpService::echo(&sites.server, any(ECHO_PORT))?];
        let (agents, rivals) = match way {
            Way::Direct(_) => (vec![], vec![]),
            Way::Rival(rival) => (vec![], rival.start(&sites, link)?),
            Way::Arctic(transport) => {
                let cluster = Cluster::form(&sites, &Grant::default())?;
                serve_with(&cluster.operator, &["--transport", transport], &[SERVER_NET])?;
                (vec![cluster.london, cluster.tokyo], vec![])
            }
        };
        let laboratory = Laboratory { way, link: link.clone(), agents, rivals, _servers: servers, sites };
        laboratory.wait_for_answer()?;
        Ok(laboratory)
    }

    pub fn restart_agents(&mut self) -> Result<()> {
        for agent in self.agents.drain(..) {
            agent.stop()?;
        }
        for host in [&self.sites.tokyo, &self.sites.london] {
            self.agents.insert(0, Agent::start(host, AgentSettings::new(self.sites.lab.scratch(), host.name()))?);
        }
        self.wait_for_answer()
    }

    /// The programs that carry at both gateways; of agents, the entry's comes first.
    pub fn processes(&mut self) -> Vec<u32> {
        self.agents.iter_mut().map(|agent| agent.process().pid()).chain(self.rivals.iter().map(Process::pid)).collect()
    }

    pub fn client(&self) -> &Host {
        &self.sites.client
    }

    pub fn echo(&self) -> SocketAddr {
        self.way.server(ECHO_PORT)
    }

    pub fn wan(&self) -> Result<&Wan> {
        self.sites.wan.as_ref().context("the link has no emulator")
    }

    pub fn download(&self, window: Duration) -> Result<Throughput> {
        bulk::download(self.client(), self.way.server(BULK_PORT), self.way.congestion(), window)
    }

    pub fn download_whole(&self, bytes: u64) -> Result<()> {
        bulk::download_whole(self.client(), self.way.server(BULK_PORT), self.way.congestion(), bytes)
    }

    /// Until what was on its way to clients that hung up is gone, for it would take its part of what is measured next.
    pub fn wait_for_quiet(&self) -> Result<()> {
        let most = self.link.bytes_within(QUIET_FOR / 10).unwrap_or(QUIET_BYTES).min(QUIET_BYTES);
        // A long queue still delivers when nobody sends.
        let delivered = || self.sites.wan.as_ref().map_or(0, |wan| wan.counters(Direction::BToA).delivered_bytes);
        let started = Instant::now();
        loop {
            let before = (self.sent_on_wan()?, delivered());
            thread::sleep(QUIET_FOR);
            if self.sent_on_wan()? - before.0 < most && delivered() - before.1 < most {
                return Ok(());
            }
            ensure!(started.elapsed() < QUIET_WITHIN, "the WAN still carries what nobody waits for");
        }
    }

    /// Bytes that the exit has put on the WAN.
    pub fn sent_on_wan(&self) -> Result<u64> {
        const SENT: usize = 8;
        let device = if self.link.is_clean() { "to-london" } else { "wan-london" };
        let table = self.sites.tokyo.run(|| fs::read_to_string("/proc/thread-self/net/dev"))?;
        let row = table.lines().find_map(|line| line.trim().strip_prefix(device)?.strip_prefix(':'));
        let sent = row.and_then(|row| row.split_whitespace().nth(SENT)).context("the WAN in /proc/net/dev")?;
        Ok(sent.parse()?)
    }

    fn wait_for_answer(&self) -> Result<()> {
        if !self.agents.is_empty() {
            wait_for_route(&self.sites.london, SERVER_NET)?;
        }
        until_ready(|| latency::once(self.client(), self.echo())).context("the server does not answer")
    }
}

pub fn until_ready<T>(attempt: impl Fn() -> Result<T>) -> Result<()> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(_) if started.elapsed() < READY_WITHIN => thread::sleep(POLL_INTERVAL),
            ended => return ended.map(drop),
        }
    }
}

fn sites(link: &Link) -> Result<TwoSites> {
    // Any profile with a rate has the emulator, which is then told of the link.
    let profile = if link.is_clean() { Profile::CLEAN } else { Profile::CONTINENT };
    let sites = TwoSites::build(Lab::new("bench")?, profile, 1)?;
    if let Some(wan) = &sites.wan {
        wan.set(Direction::AToB, link.up);
        wan.set(Direction::BToA, link.down);
    }
    for gateway in [&sites.london, &sites.tokyo] {
        gateway.sysctl("net/ipv4/tcp_congestion_control", "bbr").context("proxies are to send by BBR")?;
        // The kernel says so up to a second late, and sing-box then ends its connections.
        until_ready(|| gateway.sh("! ip -o link show up type veth | grep -v 'state UP'"))?;
    }
    Ok(sites)
}
