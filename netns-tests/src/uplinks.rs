//! A topology in which london has several uplinks, each behind its own NAT router, and a download that records when
//! its data arrives.
//!
//! ```text
//!                  =WAN= sat -+
//! client - london             exchange - tokyo - server
//!                  =WAN= lte -+
//! ```

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use arctic_links::Link;
use serde_json::Value;

use crate::agent::{Agent, AgentSettings, Cli};
use crate::cluster::{Cluster, serve_with, up_and_join};
use crate::deadline::{DEADLINE, poll};
use crate::lab::{Host, Lab};
use crate::topology::{Profile, SERVER_NET, TwoSites};
use crate::wan::{Direction, Wan};

/// The names of london's interfaces, in the order of their default routes.
pub const UPLINKS: [&str; 3] = ["wan-sat", "wan-lte", "wan-dsl"];
pub const TOKYO_PUBLIC: &str = "203.0.113.2";

/// The address family of the networks between the two sites.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Family {
    V4,
    V6,
}

/// Builds the two sites, and returns them with the emulator of each of london's uplinks. Downloads flow `down`.
pub fn build(mut lab: Lab, links: &[Link], family: Family) -> Result<(TwoSites, Vec<Wan>)> {
    ensure!(links.len() <= UPLINKS.len(), "the topology has at most {} uplinks", UPLINKS.len());
    let [client, london, tokyo, server] = TwoSites::lans(&mut lab)?;
    let exchange = lab.host("exchange")?;
    // Returns the addresses of a network's gateway and of its host, with their prefix length, and the gateway's alone.
    let network = |v4: &str, v6: &str| match family {
        Family::V4 => [".1/24", ".2/24", ".1"].map(|end| format!("{v4}{end}")),
        Family::V6 => ["::1/64", "::2/64", "::1"].map(|end| format!("{v6}{end}")),
    };
    let attach = |lab: &Lab, host: &Host, [far, own, gateway]: [String; 3]| {
        lab.veth(host, &exchange, &[&own], &[&far])?;
        host.route("default", &gateway)?;
        host.forward()
    };
    attach(&lab, &tokyo, network("203.0.113", "2001:db8:113"))?;
    let mut wans = vec![];
    for ((n, link), uplink) in (1..).zip(links).zip(UPLINKS) {
        let router = lab.host(uplink.trim_start_matches("wan-"))?;
        attach(&lab, &router, network(&format!("198.18.{n}"), &format!("2001:db8:{n}")))?;
        router.sh("nft 'table inet nat { chain out { type nat hook postrouting priority srcnat; \
                   oifname to-exchange masquerade random; }; }'")?;
        let [far, own, gateway] = network(&format!("192.168.{n}"), &format!("fd68:{n}"));
        let wan = Wan::connect((&london, &[&own]), (&router, &[&far]), link.up, n)?;
        wan.set_link(link);
        london.ip(&format!("route add default via {gateway} dev {uplink} metric {n}"))?;
        wans.push(wan);
    }
    exchange.forward()?;
    Ok((TwoSites { client, london, tokyo, server, wan: None, profile: Profile::CLEAN, lab }, wans))
}

/// Starts both agents, and lets london join tokyo by invitation.
pub fn form_cluster(sites: &TwoSites, license: &Path) -> Result<Cluster> {
    let scratch = sites.lab.scratch();
    let cluster = Cluster {
        london: Agent::start(&sites.london, AgentSettings::new(scratch, "london"))?,
        tokyo: Agent::start(&sites.tokyo, AgentSettings::new(scratch, "tokyo"))?,
        operator: Cli::new(&sites.london, &scratch.join("operator"))?,
    };
    let tokyo = Cli::new(&sites.tokyo, &scratch.join("tokyo-operator"))?;
    up_and_join((&tokyo, "tokyo"), &[(&cluster.operator, "london")], license)?;
    Ok(cluster)
}

/// Gives london an `auto` service to the server's network, and names its uplinks unless it has only one. Waits until `kcp`
/// uses all of them.
pub fn bond(operator: &Cli, uplinks: usize) -> Result<()> {
    let service = serve_with(operator, &["--transport", "auto"], &[SERVER_NET])?;
    let named = &UPLINKS[..if uplinks > 1 { uplinks } else { 0 }];
    named.iter().try_for_each(|uplink| operator.ok(&["uplinks", "add", uplink]).map(drop))?;
    let operator = operator.clone().hidden();
    wait_for_states(&operator, &vec!["active"; named.len()])?;
    poll(DEADLINE, || {
        let found: Value = operator.json(&["services", "get", &service])?;
        ensure!(found["effective_transport"] == "kcp", "{found}");
        Ok(())
    })
}

/// Waits until the uplinks of the operator's host have these states, and returns their list.
pub fn wait_for_states(operator: &Cli, states: &[&str]) -> Result<Vec<Value>> {
    poll(DEADLINE, || {
        let uplinks: Vec<Value> = operator.json(&["uplinks", "list"])?;
        ensure!(uplinks.iter().map(|uplink| &uplink["state"]).eq(states), "expected {states:?}: {uplinks:?}");
        Ok(uplinks)
    })
}

/// Returns the bytes that an uplink has delivered to london.
pub fn received_bytes(wan: &Wan) -> u64 {
    wan.counters(Direction::BToA).delivered_bytes
}

/// An endless download from [`crate::bulk::server`].
pub struct Download {
    stream: Option<TcpStream>,
    started: Instant,
    /// The time and the size of each read.
    reads: Vec<(Duration, usize)>,
}

impl Download {
    pub fn start(client: &Host, server: SocketAddr) -> Result<Download> {
        let stream = client.run(|| TcpStream::connect_timeout(&server, DEADLINE))?;
        writeln!(&stream, "send cubic 1 0")?;
        Download::of(stream)
    }

    /// Records a connection on which the server is already sending.
    pub fn of(stream: TcpStream) -> Result<Download> {
        stream.set_read_timeout(Some(DEADLINE))?;
        Ok(Download { stream: Some(stream), started: Instant::now(), reads: vec![] })
    }

    /// Reads until the download is this many seconds old.
    pub fn run_until(&mut self, second: f64) -> Result<()> {
        let mut buffer = vec![0; 256 << 10];
        while self.started.elapsed().as_secs_f64() < second {
            let bytes = self
                .stream
                .as_ref()
                .context("the download has stopped")?
                .read(&mut buffer)
                .context("reading the download")?;
            ensure!(bytes > 0, "the server closed the connection");
            self.reads.push((self.started.elapsed(), bytes));
        }
        Ok(())
    }

    /// Resets the connection, so that the server stops sending.
    pub fn stop(&mut self) -> Result<()> {
        self.stream
            .take()
            .map_or(Ok(()), |stream| Ok(socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?))
    }

    /// Returns the throughput between two seconds of the download, in Mbit/s.
    pub fn mbps(&self, seconds: Range<f64>) -> f64 {
        let within = self.reads.iter().filter(|(at, _)| seconds.contains(&at.as_secs_f64()));
        within.map(|(_, bytes)| *bytes).sum::<usize>() as f64 * 8e-6 / (seconds.end - seconds.start)
    }

    /// Returns the longest pause between two reads that ended after this second.
    pub fn longest_pause(&self, after: f64) -> Duration {
        let later = self.reads.windows(2).filter(|pair| pair[1].0.as_secs_f64() > after);
        later.map(|pair| pair[1].0 - pair[0].0).max().unwrap_or_default()
    }
}
