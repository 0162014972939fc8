//! The networks in the diagrams of the guide's walkthroughs, with the names and addresses that those pages print.

mod existing;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{Reader, transcript};
use crate::agent::{Agent, AgentSettings, Cli, arctic_binary};
use crate::company::Company;
use crate::deadline::{DEADLINE, poll};
use crate::house::plug;
use crate::lab::{Host, Process};
use crate::service::TcpService;
use crate::wan::{Wan, path::Conditions};

const PUBLIC: &str = "203.0.113.10";
const DOWNLOAD_BYTES: usize = 20_000_000;

/// Hosts on which Arctic is installed but not set up, and a reader who has a shell on each.
pub struct Way {
    agents: BTreeMap<String, Agent>,
    shells: BTreeMap<String, Cli>,
    /// The other programs that run, by host and name.
    daemons: BTreeMap<(String, &'static str), Process>,
    /// The hosts that forward IPv4 even without Arctic.
    routers: Vec<String>,
    attempts: usize,
    servers: Vec<TcpService>,
    reader: Reader,
    company: Company,
}

fn line(delay_ms: u64, loss: f64, mbps: u64) -> Conditions {
    Conditions {
        delay: Duration::from_millis(delay_ms),
        loss,
        rate_bps: Some(mbps * 1_000_000),
        ..Conditions::default()
    }
}

impl Way {
    fn new(name: &str) -> Result<Way> {
        let company = Company::new(name)?;
        let reader = Reader::new(&company.lab);
        Ok(Way {
            agents: BTreeMap::new(),
            shells: BTreeMap::new(),
            routers: vec![],
            daemons: BTreeMap::new(),
            attempts: 0,
            servers: vec![],
            reader,
            company,
        })
    }

    /// Builds first-cluster.md's network, in which the client has no route to tokyo's site yet.
    pub fn two_hosts() -> Result<Way> {
        let mut way = Way::new("two-hosts")?;
        way.london_and_tokyo()?;
        Ok(way)
    }

    /// Builds connect-sites.md's network.
    pub fn three_sites() -> Result<Way> {
        let mut way = Way::new("three-sites")?;
        way.london_and_tokyo()?.route("default", "10.71.1.1")?;
        let oslo = way.host("oslo")?;
        way.behind_nat(&oslo, "wan0", 3, line(15, 0.0, 20))?;
        way.lan(&oslo, "oslo-lan", "10.71.3", 10)?.route("default", "10.71.3.1")?;
        way.start_agent(&oslo)?;
        Ok(way)
    }

    /// Builds bonded-internet.md's network.
    pub fn two_lines() -> Result<Way> {
        let mut way = Way::new("two-lines")?;
        let (router, server) = (way.host("router")?, way.public_host("server")?);
        way.behind_nat(&router, "wan", 1, line(15, 0.0, 12))?;
        way.behind_nat(&router, "wanb", 2, line(25, 0.0, 8))?;
        router.sh(&format!("nft '{}'", masquerading("192.168.1.0/24", r#"{ "wan", "wanb" }"#)))?;
        way.lan(&router, "laptop", "192.168.1", 10)?.route("default", "192.168.1.1")?;
        let web = way.host("web")?;
        plug(&web, "wan0", &["192.0.2.1/24"], &way.company.internet, &["192.0.2.254/24"])?;
        web.route("default", "192.0.2.254")?;
        way.serve(&web)?;
        way.start_agent(&router)?;
        way.start_agent(&server)?;
        Ok(way)
    }

    /// Follows the numbered steps of a page, after which `doctor` must find no problem on any host.
    pub fn set_up(&mut self, page: &str) -> Result<()> {
        self.attempts += 1;
        self.reader.begin();
        transcript::follow(self, page, |heading| heading.starts_with(|c: char| c.is_ascii_digit()))?;
        self.check_health()
    }

    /// Follows a section that creates a cluster of its own.
    pub fn set_up_section(&mut self, page: &str, words: &str) -> Result<()> {
        self.attempts += 1;
        self.reader.begin();
        self.follow(page, words)
    }

    pub fn check_health(&self) -> Result<()> {
        self.agents.keys().try_for_each(|host| {
            poll(DEADLINE, || {
                let report = self.shell(host).run(&["doctor"])?.stdout;
                ensure!(report.starts_with("No problems found."), "doctor on {host} prints:\n{report}");
                Ok(())
            })
        })
    }

    pub fn shell(&self, host: &str) -> &Cli {
        &self.shells[host]
    }

    pub fn agent(&mut self, host: &str) -> &mut Agent {
        self.agents.get_mut(host).expect("the host has an agent")
    }

    pub fn internet(&self) -> &Host {
        &self.company.internet
    }

    /// Follows the section of a page whose heading begins with these words.
    pub fn follow(&mut self, page: &str, words: &str) -> Result<()> {
        transcript::follow(self, page, |heading| heading.starts_with(words))
    }

    pub(super) fn is_first_attempt(&self) -> bool {
        self.attempts == 1
    }

    /// Runs a command that must succeed at a terminal of 80 columns, and returns what the terminal then shows.
    pub fn type_in(&mut self, host: &str, command: &str) -> Result<String> {
        // The lab has no systemd.
        if command == "systemctl start arctic" {
            let mut stopped = self.agents.remove(host).with_context(|| format!("{host} has no agent"))?;
            ensure!(stopped.process().wait(DEADLINE)?.is_some(), "the agent is still running");
            // Arctic leaves IP forwarding on until a reboot, and the pages show the warnings of turning it on.
            let is_router = self.routers.iter().any(|router| router == host);
            stopped.host().sysctl("net/ipv4/ip_forward", if is_router { "1" } else { "0" })?;
            stopped.host().sysctl("net/ipv6/conf/all/forwarding", "0")?;
            self.start_agent(stopped.host())?;
            return Ok(String::new());
        }
        match command {
            "systemctl start keepalived" => return self.start_keepalived(host).map(|()| String::new()),
            "systemctl stop keepalived" => return self.stop_keepalived(host).map(|()| String::new()),
            _ => {}
        }
        let shell = self.shells.get(host).with_context(|| format!("the diagram has no host {host}"))?;
        let line = format!("stty cols 80 rows 24 && {} </dev/null", self.reader.complete(command));
        let path = format!("{}:{}", arctic_binary()?.with_file_name("").display(), std::env::var("PATH")?);
        let mut terminal = shell.host().command("script");
        terminal.args(["--quiet", "--return", "--command", &line, "/dev/null"]).stdin(Stdio::null());
        terminal.env_clear().envs(shell.environment()).envs([("PATH", &*path), ("TERM", "dumb"), ("TZ", "UTC")]);
        let output = terminal.current_dir(self.company.lab.scratch()).output().context("running script")?;
        let text = String::from_utf8_lossy(&output.stdout);
        // After a carriage return, such as that of a progress message, the line is overwritten.
        let printed = Vec::from_iter(text.lines().filter_map(|line| line.rsplit('\r').next())).join("\n");
        ensure!(output.status.success(), "{}:\n{printed}{}", output.status, String::from_utf8_lossy(&output.stderr));
        self.reader.read(&printed);
        Ok(printed)
    }

    /// Builds the two sites, and returns the client.
    fn london_and_tokyo(&mut self) -> Result<Host> {
        let (london, tokyo) = (self.public_host("london")?, self.host("tokyo")?);
        self.behind_nat(&tokyo, "wan0", 2, line(75, 0.01, 20))?;
        self.lan(&tokyo, "server", "10.71.2", 10)?.route("default", "10.71.2.1")?;
        let client = self.lan(&london, "client", "10.71.1", 2)?;
        self.start_agent(&london)?;
        self.start_agent(&tokyo)?;
        Ok(client)
    }

    fn host(&mut self, name: &str) -> Result<Host> {
        let host = self.company.lab.host(name)?;
        // Machines differ in their default, and Reno is the only algorithm that every namespace may choose.
        host.sysctl("net/ipv4/tcp_congestion_control", "reno")?;
        let shell = Cli::new(&host, &self.company.lab.scratch().join(format!("{name}-home")))?;
        self.shells.insert(name.to_owned(), shell);
        Ok(host)
    }

    fn public_host(&mut self, name: &str) -> Result<Host> {
        let host = self.host(name)?;
        plug(&host, "wan0", &[&format!("{PUBLIC}/24")], &self.company.internet, &["203.0.113.1/24"])?;
        host.route("default", "203.0.113.1")?;
        Ok(host)
    }

    /// Gives a host an emulated line through a NAT router whose public address is 198.18.n.2.
    fn behind_nat(&mut self, host: &Host, device: &str, n: u8, conditions: Conditions) -> Result<()> {
        let nat = self.company.lab.host(&format!("nat{n}"))?;
        plug(host, device, &[&format!("100.64.{n}.2/24")], &nat, &[&format!("100.64.{n}.1/24")])?;
        host.ip(&format!("route add default via 100.64.{n}.1 metric {n}"))?;
        let [own, provider] = [2, 1].map(|last| format!("198.18.{n}.{last}/24"));
        let line = Wan::connect((&nat, &[&own]), (&self.company.internet, &[&provider]), conditions, n.into())?;
        self.company.lines.push(line);
        nat.route("default", &format!("198.18.{n}.1"))?;
        nat.sh(&format!("nft '{}'", masquerading("100.64.0.0/10", "wan-internet")))?;
        nat.sh("nft 'table ip nat { chain in { type filter hook input priority 0; ct state new drop; }; }'")?;
        nat.forward()
    }

    /// Gives a gateway a LAN with one host, which runs a web server. `network` is the first three bytes of its addresses.
    fn lan(&mut self, gateway: &Host, name: &str, network: &str, last: u8) -> Result<Host> {
        let host = self.host(name)?;
        plug(gateway, "lan0", &[&format!("{network}.1/24")], &host, &[&format!("{network}.{last}/24")])?;
        gateway.sysctl("net/ipv4/ip_forward", "1")?;
        self.routers.push(gateway.name().to_owned());
        self.serve(&host)?;
        Ok(host)
    }

    fn serve(&mut self, host: &Host) -> Result<()> {
        let files = [("", b"It works!\n".to_vec()), ("big.iso", vec![0; DOWNLOAD_BYTES])];
        let files = files.into_iter().map(|(path, body)| (path.to_owned(), body)).collect();
        self.servers.push(TcpService::files(host, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 80)), files)?);
        self.servers.push(TcpService::echo(host, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 443)))?);
        Ok(())
    }

    fn start_agent(&mut self, host: &Host) -> Result<()> {
        // The name servers of this machine are not in the lab.
        let usual = AgentSettings::new(self.company.lab.scratch(), host.name());
        let agent = Agent::start(host, AgentSettings { resolver: Some("/dev/null".into()), ..usual })?;
        self.agents.insert(host.name().to_owned(), agent);
        Ok(())
    }
}

fn masquerading(sources: &str, devices: &str) -> String {
    let rule = format!("ip saddr {sources} oifname {devices} masquerade");
    format!("table ip nat {{ chain out {{ type nat hook postrouting priority srcnat; {rule}; }}; }}")
}
