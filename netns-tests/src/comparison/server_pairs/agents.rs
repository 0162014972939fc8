//! The agents of both servers, and their operators.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use super::generator::{Server, Settings};
use super::network::Network;
use super::pair::Pair;
use super::plan::{NAMES, SIDES, other};
use super::uplinks::Uplinks;
use crate::agent::{Agent, AgentSettings, Cli};
use crate::comparison::plan::{DualStack, Family};
use crate::vendor::{Grant, Vendor};

/// What is compared with plain routing.
#[derive(Clone, Default)]
pub struct Subject {
    pub mode: Mode,
    pub program: Program,
}

/// The `arctic` program of both servers.
#[derive(Clone, Default)]
pub enum Program {
    #[default]
    UnderTest,
    Other(PathBuf),
    /// The servers begin with this program, and are upgraded to the one under test instead of the scenario's change.
    UpgradedFrom(PathBuf),
}

impl Program {
    /// Returns the program that the servers begin with, if it is not the one under test.
    fn first(&self) -> Option<PathBuf> {
        match self {
            Program::UnderTest => None,
            Program::Other(path) | Program::UpgradedFrom(path) => Some(path.clone()),
        }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    #[default]
    Inline,
    /// A tunnel differs from the wire in many ways, so this mode shows that the comparison finds them.
    HostToHost,
}

pub(crate) struct Agents {
    running: [Option<Agent>; 2],
    settings: [AgentSettings; 2],
    pub operators: [Cli; 2],
    /// The processes that a reload has replaced, which still serve their connections.
    draining: Vec<Agent>,
}

#[derive(Deserialize)]
struct Invited {
    invitation: String,
}

#[derive(Debug, Deserialize)]
struct Offer {
    network: String,
    status: String,
    reason: Option<String>,
}

impl Agents {
    /// Starts the agents, and runs `up` on each server as docs/guide/two-servers.md does.
    pub(crate) fn set_up(network: &Network, servers: &Settings, subject: &Subject) -> Result<Agents> {
        let scratch = network.scratch();
        let license = scratch.join("license.json");
        Vendor::find()?.issue(&Grant::default(), &license)?;

        let settings =
            NAMES.map(|name| AgentSettings { program: subject.program.first(), ..AgentSettings::new(scratch, name) });
        let start = |side: usize| Agent::start(&network.sites[side].server, settings[side].clone());
        let running = [Some(start(0)?), Some(start(1)?)];
        let operator = |side: usize| -> Result<Cli> {
            let home = scratch.join(format!("{}-home", NAMES[side]));
            Ok(Cli::new(&network.sites[side].server, &home)?.with_program(subject.program.first()))
        };
        let operators = [operator(0)?, operator(1)?];

        let up = |side: usize, flag, value: &str| {
            let mut arguments = up_arguments(&servers.servers[side], subject.mode);
            // An earlier release carries near servers without being asked.
            let knows_flag = subject.mode == Mode::Inline && subject.program.first().is_none();
            arguments.extend((knows_flag && servers.path.has_carry_near()).then(|| "--carry-near".to_owned()));
            operators[side].ok(&arguments.iter().map(String::as_str).chain([flag, value]).collect::<Vec<_>>())
        };
        up(0, "--license-file", license.to_str().context("the license path is not UTF-8")?)?;
        let Invited { invitation } = operators[0].json(&["peers", "invite"])?;
        up(1, "--join", &invitation)?;
        Ok(Agents { running, settings, operators, draining: vec![] })
    }

    pub(crate) fn get(&mut self, side: usize) -> Result<&mut Agent> {
        self.running[side].as_mut().context("the agent is not running")
    }

    pub(crate) fn take(&mut self, side: usize) -> Result<Agent> {
        self.running[side].take().context("the agent is not running")
    }

    pub(crate) fn start(&mut self, side: usize) -> Result<()> {
        self.running[side] = Some(Agent::start(self.operators[side].host(), self.settings[side].clone())?);
        Ok(())
    }

    pub(crate) fn reload(&mut self, side: usize) -> Result<()> {
        let settings = self.settings[side].clone();
        let old = self.get(side)?.reload_with(settings)?;
        self.draining.push(old);
        Ok(())
    }

    /// Gives a server the program under test. Its operator uses that at once, and its agent after a reload or a restart.
    pub(crate) fn install_program_under_test(&mut self, side: usize) {
        self.settings[side].program = None;
        self.operators[side] = self.operators[side].clone().with_program(None);
    }

    /// Waits until each server lists the other's addresses as `routed`, and until that is true. Where the path is no use to
    /// Arctic, each must give that reason instead.
    pub(crate) fn wait_until_routed(&self, pair: &Pair, uplinks: &Uplinks) {
        let for_wire = pair.settings.path.reason_for_wire();
        let is_settled = |offer: &Offer| match for_wire {
            None => offer.status == "routed",
            Some(part) => offer.reason.as_ref().is_some_and(|reason| reason.contains(part)),
        };
        for side in SIDES {
            pair.expect(|| {
                let offers = self.offers(side)?;
                for address in uplinks.offered_by(other(side)) {
                    let is_listed = offers.iter().any(|offer| offer.is_for(address) && is_settled(offer));
                    ensure!(is_listed, "{} does not list {address} as expected: {offers:?}", NAMES[side]);
                }
                Ok(())
            });
        }
        if for_wire.is_none() {
            uplinks.wait_until_carried(pair);
        }
    }

    /// Waits until a server says why it has left the other's addresses on the wire.
    pub(crate) fn wait_until_on_the_wire(&self, side: usize, pair: &Pair, uplinks: &Uplinks) {
        pair.expect(|| {
            for offer in self.offers(side)? {
                let is_of_peer = uplinks.offered_by(other(side)).any(|address| offer.is_for(address));
                let is_explained = offer.status != "routed" && offer.reason.is_some();
                ensure!(
                    !is_of_peer || is_explained,
                    "{} does not say that traffic is in clear: {offer:?}",
                    NAMES[side]
                );
            }
            Ok(())
        });
    }

    fn offers(&self, side: usize) -> Result<Vec<Offer>> {
        self.operators[side].json(&["sites", "list"])
    }
}

impl Offer {
    fn is_for(&self, address: IpAddr) -> bool {
        self.network == format!("{address}/{}", Family::of(address).select(32, 128))
    }
}

fn up_arguments(server: &Server, mode: Mode) -> Vec<String> {
    let flag = match mode {
        Mode::Inline => "--inline",
        Mode::HostToHost => "--host-to-host",
    };
    let flag = if server.names_uplink { format!("{flag}={}", server.uplink) } else { flag.to_owned() };

    let mut arguments = vec!["up".into(), "--name".into(), NAMES[server.side].into(), flag];
    if server.is_behind_nat() {
        arguments.extend(["--public-address".into(), server.public.ip(Family::V4).to_string()]);
    }
    arguments
}
