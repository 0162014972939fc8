//! A company of several sites, each with a gateway and one host behind it, that are joined by offers alone.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::agent::{Agent, AgentSettings, Cli};
use crate::datagram::{DatagramService, ask_udp};
use crate::deadline::{ATTEMPT, SHORT};
use crate::lab::{Host, Lab};
use crate::service::{TcpService, seen_from_within};
use crate::topology::at;
use crate::vendor::{Grant, Vendor};
use crate::wan::{Wan, path::Conditions};
use crate::world::{DNS, MIRROR_PORT};

/// Site `n` has the network 10.71.n.0/24, its gateway at .1 and its host at .2.
pub struct Site {
    pub n: u8,
    pub agent: Agent,
    pub cli: Cli,
    _servers: (TcpService, DatagramService),
    pub gateway: Host,
    pub host: Host,
}

/// The internet between the sites has no route to their networks.
pub struct Company {
    /// The conditions on the lines of the sites that are built from now on, if they are emulated.
    pub conditions: Option<Conditions>,
    pub lines: Vec<Wan>,
    pub internet: Host,
    pub lab: Lab,
}

impl Company {
    pub fn new(name: &str) -> Result<Company> {
        let mut lab = Lab::new(name)?;
        let internet = lab.host("internet")?;
        internet.forward()?;
        Ok(Company { conditions: None, lines: vec![], internet, lab })
    }

    /// Builds a site and starts its agent. Behind NAT, its gateway cannot be reached from outside.
    pub fn site(&mut self, n: u8, is_behind_nat: bool) -> Result<Site> {
        self.site_with(n, n, is_behind_nat)
    }

    /// Like [`Self::site`], but the site uses the addresses of site `lan`.
    pub fn site_with(&mut self, n: u8, lan: u8, is_behind_nat: bool) -> Result<Site> {
        let (gateway, host) = (self.lab.host(&format!("site{n}"))?, self.lab.host(&format!("host{n}"))?);
        self.lab.veth(&gateway, &host, &[&format!("10.71.{lan}.1/24")], &[&format!("10.71.{lan}.2/24")])?;
        host.route("default", &format!("10.71.{lan}.1"))?;
        gateway.forward()?;
        let mut edge = gateway.clone();
        if is_behind_nat {
            edge = self.lab.host(&format!("nat{n}"))?;
            self.lab.veth(&gateway, &edge, &["192.168.0.2/24"], &["192.168.0.1/24"])?;
            gateway.route("default", "192.168.0.1")?;
            edge.forward()?;
            edge.sh("nft 'table ip nat { chain out { type nat hook postrouting priority srcnat; ip saddr 192.168.0.2 masquerade; }; }'")?;
        }
        if let Some(conditions) = self.conditions {
            let [own, provider] = [2, 1].map(|last| format!("10.70.{n}.{last}/24"));
            self.lines.push(Wan::connect((&edge, &[&own]), (&self.internet, &[&provider]), conditions, n.into())?);
            edge.route("default", &format!("10.70.{n}.1"))?;
        } else {
            self.connect(&edge, n)?;
        }
        let (agent, cli) = self.start_agent(&gateway)?;
        let address = address(lan, 2);
        let servers = (
            TcpService::mirror(&host, at(address, MIRROR_PORT))?,
            DatagramService::udp_mirror(&host, at(address, DNS))?,
        );
        Ok(Site { n, agent, cli, _servers: servers, gateway, host })
    }

    /// Builds `count` sites and founds the cluster at the first. All but the first `public` are behind routers that drop what
    /// nobody has asked for.
    pub fn fleet(&mut self, count: u8, public: u8) -> Result<Vec<Site>> {
        let sites = (1..=count).map(|n| self.site(n, n > public)).collect::<Result<Vec<_>>>()?;
        for router in self.lab.hosts().iter().filter(|host| host.name().starts_with("nat")) {
            router.sh("nft 'table ip nat { chain in { type filter hook input priority 0; ct state new drop; }; }'")?;
        }
        self.found(&sites[0])?;
        Ok(sites)
    }

    /// Connects a host to the internet, with the address 10.70.n.2.
    pub fn connect(&self, host: &Host, n: u8) -> Result<()> {
        self.lab.veth(host, &self.internet, &[&format!("10.70.{n}.2/24")], &[&format!("10.70.{n}.1/24")])?;
        host.route("default", &format!("10.70.{n}.1"))
    }

    pub fn start_agent(&self, host: &Host) -> Result<(Agent, Cli)> {
        let scratch = self.lab.scratch();
        let agent = Agent::start(host, AgentSettings::new(scratch, host.name()))?;
        Ok((agent, Cli::new(host, &scratch.join(format!("{}-home", host.name())))?))
    }

    /// Creates the cluster at `site` with one command.
    pub fn found(&self, site: &Site) -> Result<()> {
        let license = self.lab.scratch().join("license.json");
        Vendor::find()?.issue(&Grant { max_nodes: 100, max_services: 10_000, ..Grant::default() }, &license)?;
        up(&site.cli, site.n, &["--license-file", license.to_str().context("the path is not UTF-8")?])
    }
}

/// Runs the one command with which a gateway offers the network 10.71.n.0/24 and accepts those of the others.
pub fn up(cli: &Cli, n: u8, flags: &[&str]) -> Result<()> {
    let network = format!("10.71.{n}.0/24");
    cli.ok(&[&["up", "--name", cli.host().name(), "--advertise", &network, "--accept-routes"], flags].concat())
        .map(drop)
}

pub fn address(site: u8, host: u8) -> IpAddr {
    Ipv4Addr::new(10, 71, site, host).into()
}

impl Site {
    pub fn invite(&self, flags: &[&str]) -> Result<String> {
        let made: Value = self.cli.json(&[&["peers", "invite"], flags].concat())?;
        made["invitation"].as_str().map(str::to_owned).context("there is no invitation")
    }

    pub fn join(&self, inviter: &Site, flags: &[&str]) -> Result<()> {
        up(&self.cli, self.n, &["--join", &inviter.invite(flags)?])
    }

    /// Checks that this site's host reaches the host of site `n` by TCP and by UDP, and returns the address that it sees.
    pub fn reaches(&self, n: u8) -> Result<IpAddr> {
        let (by_tcp, by_udp) = self.seen_at(n)?;
        ensure!(by_tcp == by_udp, "TCP came from {by_tcp}, and UDP from {by_udp}");
        Ok(by_tcp)
    }

    /// Returns the addresses from which the host of site `n` sees this site's TCP and its UDP arrive.
    pub fn seen_at(&self, n: u8) -> Result<(IpAddr, IpAddr)> {
        let by_tcp = seen_from_within(&self.host, at(address(n, 2), MIRROR_PORT), ATTEMPT)?;
        Ok((by_tcp, ask_udp(&self.host, at(address(n, 2), DNS), b"who asks", SHORT)?))
    }

    /// Returns whether the kernel of this site's gateway has a rule for the network of site `n`.
    pub fn routes(&self, n: u8) -> Result<bool> {
        Ok(self.gateway.sh("nft list ruleset")?.contains(&format!("daddr 10.71.{n}.0/24")))
    }
}
