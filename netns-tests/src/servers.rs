//! Two servers that have run `up`, as the client and the server of two sites whose gateways are plain routers.
//!
//! ```text
//! container - london - router =WAN= router - tokyo
//! ```

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::agent::{Agent, AgentSettings, Cli};
use crate::deadline::{DEADLINE, poll};
use crate::lab::Host;
use crate::topology::{CLIENT, CLIENT_V6, SERVER, SERVER_V6, TwoSites};
use crate::vendor::default_license;

pub const NAMES: [&str; 2] = ["london", "tokyo"];
/// The port of london that leads to the same port of its container.
pub const PUBLISHED_PORT: u16 = 7443;

/// Each array has london first.
pub struct Servers {
    pub agents: [Option<Agent>; 2],
    pub operators: [Cli; 2],
    pub sites: TwoSites,
}

/// Gives london a container that it masquerades, with one published port.
pub fn add_container(sites: &mut TwoSites) -> Result<Host> {
    let container = sites.lab.host("box")?;
    sites.lab.veth(&container, &sites.client, &["172.17.0.2/24", "fd17::2/64"], &["172.17.0.1/24", "fd17::1/64"])?;
    container.route("default", "172.17.0.1")?;
    container.route("default", "fd17::1")?;
    sites.client.forward()?;

    let published = format!("iifname to-london tcp dport {PUBLISHED_PORT}");
    sites.client.sh(&format!(
        "nft 'table inet containers {{
            chain entering {{ type nat hook prerouting priority dstnat; {published} dnat ip to 172.17.0.2; {published} dnat ip6 to fd17::2; }}
            chain leaving {{ type nat hook postrouting priority srcnat; iifname to-box masquerade; }}
        }}'"
    ))?;
    Ok(container)
}

impl Servers {
    /// `flag` is that of `up`, and `program` replaces the one under test.
    pub fn start(sites: TwoSites, flag: &str, program: Option<PathBuf>) -> Result<Servers> {
        let scratch = sites.lab.scratch();
        let start = |host, name| {
            Agent::start(host, AgentSettings { program: program.clone(), ..AgentSettings::new(scratch, name) })
        };
        let agents = [Some(start(&sites.client, NAMES[0])?), Some(start(&sites.server, NAMES[1])?)];
        // The servers may be neighbours, which 0.7.0 carries without being asked.
        let flags = if flag == "--inline" && program.is_none() { vec![flag, "--carry-near"] } else { vec![flag] };
        let london = Cli::new(&sites.client, &scratch.join("london-home"))?.with_program(program.clone());
        let tokyo = Cli::new(&sites.server, &scratch.join("tokyo-home"))?.with_program(program);

        let license = default_license(scratch);
        london.ok(&[&["up", "--name", "london", "--license-file", &license.to_string_lossy()], &flags[..]].concat())?;
        let invited: Value = london.json(&["peers", "invite"])?;
        let invitation = invited["invitation"].as_str().context("`peers invite` returned no invitation")?;
        tokyo.ok(&[&["up", "--name", "tokyo", "--join", invitation], &flags[..]].concat())?;

        let servers = Servers { agents, operators: [london, tokyo], sites };
        servers.wait_until_routed()?;
        Ok(servers)
    }

    pub fn host(&self, side: usize) -> &Host {
        self.operators[side].host()
    }

    pub fn agent(&mut self, side: usize) -> &mut Agent {
        self.agents[side].as_mut().expect("the agent runs")
    }

    pub fn take_agent(&mut self, side: usize) -> Agent {
        self.agents[side].take().expect("the agent runs")
    }

    pub fn start_agent(&mut self, side: usize) -> Result<()> {
        self.agents[side] =
            Some(Agent::start(self.host(side), AgentSettings::new(self.sites.lab.scratch(), NAMES[side]))?);
        Ok(())
    }

    pub fn processes(&mut self) -> [u32; 2] {
        [0, 1].map(|side| self.agent(side).process().pid())
    }

    pub fn wait_until_routed(&self) -> Result<()> {
        wait_until_routed(&self.operators[0], [SERVER, SERVER_V6])?;
        wait_until_routed(&self.operators[1], [CLIENT, CLIENT_V6])
    }
}

fn wait_until_routed(operator: &Cli, addresses: [IpAddr; 2]) -> Result<()> {
    poll(DEADLINE, || {
        let offers: Vec<Value> = operator.json(&["sites", "list"])?;
        for address in addresses {
            let network = format!("{address}/{}", if address.is_ipv4() { 32 } else { 128 });
            let is_routed = |offer: &Value| offer["network"] == network && offer["status"] == "routed";
            ensure!(offers.iter().any(is_routed), "{address} is not routed: {offers:?}");
        }
        Ok(())
    })
}
