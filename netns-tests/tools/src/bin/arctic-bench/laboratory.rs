//! The test hosts and programs with which the benchmark measures one method (a direct connection, an Arctic transport
//! or a rival program) on one link. Each method gets new hosts and programs, so that it inherits no path estimates,
//! queued packets or memory use from another method.

use std::fs;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpStream};
use std::path::Path;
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
use crate::methods::Method;
use crate::rivals::{tune_tcp, wait_for_links};

const READY_WITHIN: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The interval over which the benchmark checks that the WAN is idle before a measurement. The WAN is idle if it
/// carries less than `QUIET_BYTES`, and less than a tenth of its capacity, in this interval.
const QUIET_FOR: Duration = Duration::from_millis(700);
const QUIET_BYTES: u64 = 100_000;
const QUIET_WITHIN: Duration = Duration::from_secs(60);

pub(crate) struct Laboratory {
    pub method: Method,
    pub link: Link,
    agents: Vec<Agent>,
    rivals: Vec<Process>,
    _servers: [TcpService; 2],
    pub sites: TwoSites,
}

impl Laboratory {
    pub(crate) fn build(link: &Link, method: Method) -> Result<Laboratory> {
        Laboratory::build_with(link, method, None)
    }

    /// The agents run `program`, if one is given.
    pub(crate) fn build_with(link: &Link, method: Method, program: Option<&Path>) -> Result<Laboratory> {
        let sites = sites(link)?;
        let any = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let servers =
            [bulk::server(&sites.server, any(BULK_PORT))?, TcpService::start(&sites.server, any(ECHO_PORT), echo)?];
        let cluster = matches!(method, Method::Arctic(_))
            .then(|| Cluster::form_with(&sites, &Grant::default(), program))
            .transpose()?;
        // The cluster forms before the link loses packets, which saves time. The transports start only with the service.
        if let Some(wan) = &sites.wan {
            wan.set_link(&link.emulated);
        }
        let (agents, rivals) = match (method, cluster) {
            (Method::Arctic(transport), Some(cluster)) => {
                serve_with(&cluster.operator, &["--transport", transport], &[SERVER_NET])?;
                (vec![cluster.london, cluster.tokyo], vec![])
            }
            (Method::Rival(rival), _) => (vec![], rival.start(&sites, link)?),
            _ => {
                if method == Method::Direct("bbr") {
                    [&sites.client, &sites.server].into_iter().try_for_each(tune_tcp)?;
                }
                (vec![], vec![])
            }
        };
        let laboratory = Laboratory { method, link: link.clone(), agents, rivals, _servers: servers, sites };
        laboratory.wait_for_response()?;
        Ok(laboratory)
    }

    pub(crate) fn restart_agents(&mut self) -> Result<()> {
        for agent in self.agents.drain(..) {
            agent.stop()?;
        }
        for host in [&self.sites.tokyo, &self.sites.london] {
            self.agents.insert(0, Agent::start(host, AgentSettings::new(self.sites.lab.scratch(), host.name()))?);
        }
        self.wait_for_response()
    }

    /// Returns the process ids of the agents or rival programs on both gateways. The source peer's agent comes before
    /// the target peer's.
    pub(crate) fn processes(&mut self) -> Vec<u32> {
        self.agents.iter_mut().map(|agent| agent.process().pid()).chain(self.rivals.iter().map(Process::pid)).collect()
    }

    pub(crate) fn client(&self) -> &Host {
        &self.sites.client
    }

    pub(crate) fn echo(&self) -> SocketAddr {
        self.method.server(ECHO_PORT)
    }

    pub(crate) fn wan(&self) -> Result<&Wan> {
        self.sites.wan.as_ref().context("the link has no WAN emulator")
    }

    pub(crate) fn download(&self, window: Duration) -> Result<Throughput> {
        bulk::download(self.client(), self.method.server(BULK_PORT), self.method.congestion(), window)
    }

    pub(crate) fn download_whole(&self, bytes: u64) -> Result<()> {
        bulk::download_whole(self.client(), self.method.server(BULK_PORT), self.method.congestion(), bytes)
    }

    /// Waits until the data that was in flight to closed clients has drained, so that it takes no bandwidth from the
    /// next measurement.
    pub(crate) fn wait_for_quiet(&self) -> Result<()> {
        let most = self.link.bytes_within(QUIET_FOR / 10).unwrap_or(QUIET_BYTES).min(QUIET_BYTES);
        // Count deliveries too, because a long queue keeps delivering after the sender has stopped.
        let delivered = || self.sites.wan.as_ref().map_or(0, |wan| wan.counters(Direction::BToA).delivered_bytes);
        let started = Instant::now();
        loop {
            let before = (self.sent_on_wan()?, delivered());
            // Count the bytes that still move during this time.
            thread::sleep(QUIET_FOR);
            if self.sent_on_wan()? - before.0 < most && delivered() - before.1 < most {
                return Ok(());
            }
            ensure!(started.elapsed() < QUIET_WITHIN, "the WAN is still carrying traffic from an earlier measurement");
        }
    }

    /// Returns the number of bytes that the server-side gateway has sent on the WAN.
    pub(crate) fn sent_on_wan(&self) -> Result<u64> {
        const SENT: usize = 8;
        let device = if self.link.is_clean() { "to-london" } else { "wan-london" };
        let table = self.sites.tokyo.run(|| fs::read_to_string("/proc/thread-self/net/dev"))?;
        let row = table.lines().find_map(|line| line.trim().strip_prefix(device)?.strip_prefix(':'));
        let sent = row
            .and_then(|row| row.split_whitespace().nth(SENT))
            .context("the WAN device is missing from /proc/net/dev")?;
        Ok(sent.parse()?)
    }

    /// Makes both gateways drop the arriving UDP datagrams that match the nftables expression `matching`.
    pub(crate) fn drop_udp(&self, matching: &str) -> Result<()> {
        let chain = format!("type filter hook prerouting priority -400; meta l4proto udp {matching} drop;");
        for gateway in [&self.sites.london, &self.sites.tokyo] {
            gateway.sh(&format!("nft 'table inet blocked {{ chain arrived {{ {chain} }}; }}'"))?;
        }
        Ok(())
    }

    fn wait_for_response(&self) -> Result<()> {
        if !self.agents.is_empty() {
            wait_for_route(&self.sites.london, SERVER_NET)?;
        }
        until_ready(|| latency::once(self.client(), self.echo())).context("the server does not respond")
    }
}

/// Echoes at once. Nagle's algorithm would hold a direct connection's response until the previous one is acknowledged.
fn echo(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    io::copy(&mut { stream }, &mut stream).map(drop)
}

pub(crate) fn until_ready<T>(attempt: impl Fn() -> Result<T>) -> Result<()> {
    let started = Instant::now();
    loop {
        match attempt() {
            // The programs are still starting, so try again shortly.
            Err(_) if started.elapsed() < READY_WITHIN => thread::sleep(POLL_INTERVAL),
            ended => return ended.map(drop),
        }
    }
}

fn sites(link: &Link) -> Result<TwoSites> {
    // Any profile with a rate limit creates the WAN emulator. The caller sets the link's real conditions.
    let profile = if link.is_clean() { Profile::CLEAN } else { Profile { rtt: link.rtt(), ..Profile::CONTINENT } };
    let sites = TwoSites::build_with(Lab::new("bench")?, profile, link.seed, link.has_offloads)?;
    for gateway in [&sites.london, &sites.tokyo] {
        gateway.sysctl("net/ipv4/tcp_congestion_control", "bbr").context("cannot enable BBR on the gateways")?;
        wait_for_links(gateway)?;
    }
    Ok(sites)
}
