//! Takes both networks through the phases of a scenario.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Result, ensure};
use rustix::process::Signal;

use super::agents::{Agents, Mode, Program, Subject};
use super::flow::{Outcome, Probe, Sender};
use super::generator::{Configuration, Settings};
use super::network::reload_firewall;
use super::pair::{Pair, Twins};
use super::plan::{NAMES, SIDES, other, port};
use super::probes::*;
use super::scenario::{Change, Outage, Scenario};
use super::transfers::{Allowed, Transfers};
use super::uplinks::Uplinks;
use crate::comparison::client::Kind::{Tcp, Udp};
use crate::comparison::pair::{alongside, in_parallel};
use crate::comparison::plan::DualStack;
use crate::comparison::probes::RELOAD_PROBE_INTERVAL;
use crate::comparison::upgrade::UpgradeMethod;

/// A fragment after the first has no ports.
const ACCEPT_LATER_FRAGMENTS: &str = "ip frag-off & 0x1fff != 0 accept; frag frag-off != 0 accept";

struct Trial<'a, 'p> {
    pair: &'p mut Pair<'a>,
    configuration: &'a Configuration,
    agents: Agents,
    uplinks: Uplinks,
    /// The open flows that must travel as packets, and so go on whatever happens.
    packets: Vec<Twins<'a>>,
    /// The open connections that may have taken a proxy, which only a tunnel and the last release have.
    proxied: Vec<Twins<'a>>,
    has_proxy: bool,
}

pub(crate) fn run<'a>(
    pair: &mut Pair<'a>,
    configuration: &'a Configuration,
    scenario: Scenario,
    subject: &Subject,
) -> Result<()> {
    let uplinks = Uplinks::watch(pair.arctic, pair.settings)?;
    let older_than_up = pair.compare("a new flow", &between_servers(pair.settings, &[Tcp, Udp], &[port::OPEN]))?;
    uplinks.require_traffic_in_clear()?;

    pair.phase = "after `up`".into();
    let agents = Agents::set_up(pair.arctic, pair.settings, subject)?;
    let has_proxy = subject.mode == Mode::HostToHost || !matches!(subject.program, Program::UnderTest);
    let mut trial = Trial { pair, configuration, agents, uplinks, packets: older_than_up, proxied: vec![], has_proxy };
    let unopened = trial.compare_after_up()?;
    if let Program::UpgradedFrom(_) = subject.program {
        for side in [scenario.changed_side, other(scenario.changed_side)] {
            trial.upgrade(scenario.upgrade_method, side)?;
        }
    } else {
        let transfers = trial.start_transfers()?;
        trial.change(scenario.change, scenario.changed_side)?;
        transfers.finish(trial.pair, Allowed::Complete);
    }

    let transfers = trial.start_transfers()?;
    trial.fail(scenario.outage, scenario.failed_side)?;
    // The shorter timeout of a seed that has failed would not outlast the hold-down.
    let recovers = scenario.recovers && !trial.pair.has_failed();
    if recovers {
        trial.recover(scenario.outage, scenario.failed_side)?;
    }
    let allowed = match scenario.outage {
        Outage::Stop | Outage::Down => Allowed::Complete,
        _ if !recovers => Allowed::Stall,
        Outage::Kill => Allowed::ResetAtBothEnds,
        Outage::Hang | Outage::BlockedPorts | Outage::BlockedInbound => Allowed::Complete,
    };
    transfers.finish(trial.pair, allowed);

    trial.pair.phase = "at the end".into();
    for twins in unopened {
        let outcomes = twins.each_ref().map(|flow| flow.outcome_of_drop());
        trial.pair.record("the retransmits of a dropped SYN", twins[0].probe, &outcomes);
    }
    Ok(())
}

impl<'a> Trial<'a, '_> {
    fn start_transfers(&self) -> Result<Transfers> {
        if self.has_proxy { Ok(Transfers::default()) } else { Transfers::start(self.pair) }
    }

    /// Returns the connection attempts that have not opened.
    fn compare_after_up(&mut self) -> Result<Vec<Twins<'a>>> {
        let pair = &*self.pair;
        self.agents.wait_until_routed(pair, &self.uplinks);
        pair.ask("a flow that is older than `up`", &mut self.packets)?;
        compare_forwarding(pair)?;
        compare_counters(pair)?;
        ban_open_connections(pair)?;

        self.packets.extend(pair.compare("a new flow", &never_proxied(pair.settings))?);
        let plain = pair.compare("a new flow", &between_servers(pair.settings, &[Tcp], &[port::OPEN]))?;
        if self.has_proxy { &mut self.proxied } else { &mut self.packets }.extend(plain);
        compare_accepted(pair);

        let unopened = compare_all(pair)?;
        self.uplinks.check(pair)?;
        Ok(unopened)
    }

    /// The probes go in both directions, so one mixed state has each release as the sender and as the receiver.
    fn upgrade(&mut self, method: UpgradeMethod, side: usize) -> Result<()> {
        self.agents.install_program_under_test(side);
        // The new command line meets the earlier agent.
        self.agents.wait_until_routed(self.pair, &self.uplinks);
        match method {
            UpgradeMethod::Reload => self.change(Change::Reload, side)?,
            UpgradeMethod::Restart => {
                self.fail(Outage::Stop, side)?;
                self.recover(Outage::Stop, side)?;
            }
        }

        self.pair.phase = format!("after the upgrade of {}", NAMES[side]);
        let pair = &*self.pair;
        ban_open_connections(pair)?;
        // The next step must also keep the flows that have begun in this state.
        self.packets.extend(pair.compare("a new flow", &never_proxied(pair.settings))?);
        self.proxied.extend(pair.compare("a new flow", &between_servers(pair.settings, &[Tcp], &[port::OPEN]))?);
        self.uplinks.check(pair)
    }

    fn change(&mut self, change: Change, side: usize) -> Result<()> {
        self.pair.phase = format!("during {} at {}", change.name(), NAMES[side]);
        match change {
            Change::Reload => self.reload(side)?,
            Change::FlushedRules => self.flush_rules(side)?,
            Change::NewAddress => self.add_address(side)?,
        }

        self.pair.phase = format!("after {} at {}", change.name(), NAMES[side]);
        self.agents.wait_until_routed(self.pair, &self.uplinks);
        self.ask_open_flows()?;
        self.repeat_all_probes()?;
        self.uplinks.check(self.pair)
    }

    /// Reloads an agent while clients keep opening flows, none of which may leave in clear.
    fn reload(&mut self, side: usize) -> Result<()> {
        let pair = &*self.pair;
        let open_flows = |done: &AtomicBool| {
            while !done.load(Ordering::Relaxed) {
                compare_new_flows(pair)?;
                std::thread::sleep(RELOAD_PROBE_INTERVAL);
            }
            Ok(())
        };
        alongside(open_flows, || self.agents.reload(side))?;
        self.ask_open_flows()?;
        self.uplinks.check(self.pair)
    }

    /// Traffic may take the wire until the agent has restored its rules.
    fn flush_rules(&mut self, side: usize) -> Result<()> {
        for network in self.pair.networks() {
            reload_firewall(&network.sites[side].server, self.configuration.firewalls[side].as_ref())?;
        }
        self.ask_open_flows()?;
        compare_new_flows(self.pair)
    }

    /// The address must work at once, and the older ones must stay with Arctic.
    fn add_address(&mut self, side: usize) -> Result<()> {
        let server = &self.pair.settings.servers[side];
        let address = server.later_address();
        for network in self.pair.networks() {
            for &family in server.later_families() {
                let flags = family.select("", "nodad");
                network.sites[side].server.ip(&format!(
                    "address add {} dev {} {flags}",
                    address.cidr(family),
                    server.uplink
                ))?;
            }
        }

        let peer = &self.pair.settings.servers[other(side)];
        let exists = |probe: &Probe| server.later_families().contains(&probe.family);
        let mut inbound = probes(&[Tcp, Udp], &[Sender::Server(peer.side)], address, &[port::OPEN]);
        let mut outbound = probes(&[Tcp, Udp], &[Sender::BoundTo(side, address)], peer.public, &[port::OPEN]);
        inbound.retain(exists);
        outbound.retain(exists);
        self.packets
            .extend(self.pair.compare("a new flow", &[&inbound[..], &outbound].concat())?.into_iter().filter(is_udp));
        self.ask_open_flows()?;
        self.uplinks.check(self.pair)?;

        inbound.into_iter().filter(|probe| probe.kind == Udp).for_each(|probe| self.uplinks.add_address(side, probe));
        Ok(())
    }

    fn fail(&mut self, outage: Outage, side: usize) -> Result<()> {
        self.pair.phase = format!("after {} at {}", outage.name(), NAMES[side]);
        match outage {
            Outage::Stop => drop(self.agents.take(side)?.stop()?),
            Outage::Kill => drop(self.agents.take(side)?.kill()?),
            Outage::Hang => self.agents.get(side)?.process().signal(Signal::STOP)?,
            Outage::Down => drop(self.agents.operators[side].ok(&["down"])?),
            Outage::BlockedPorts => SIDES.into_iter().try_for_each(|sender| self.block_ports_of(sender))?,
            Outage::BlockedInbound => self.block_ports_of(other(side))?,
        }

        // These flows begin before the agents can have noticed, and retransmit until the wire takes them.
        let started = Instant::now();
        compare_new_flows(self.pair)?;
        self.pair.findings().fallback = Some(started.elapsed());

        self.pair.ask("an open flow", &mut self.packets)?;
        match outage {
            Outage::Down => self.pair.ask("an open connection", &mut self.proxied)?,
            Outage::Stop | Outage::Kill => self.require_response_or_reset()?,
            // A proxied connection cannot move to the wire, so it waits for the end of the outage.
            Outage::Hang | Outage::BlockedPorts | Outage::BlockedInbound => {}
        }
        self.agents.wait_until_on_the_wire(other(side), self.pair, &self.uplinks);
        self.repeat_all_probes()?;

        let opened_on_the_wire = between_servers(self.pair.settings, &[Tcp, Udp], &[port::OPEN]);
        let opened_on_the_wire = self.pair.compare("a new flow", &opened_on_the_wire)?;
        self.packets.extend(opened_on_the_wire);
        Ok(())
    }

    fn recover(&mut self, outage: Outage, side: usize) -> Result<()> {
        self.pair.phase = format!("after the recovery from {} at {}", outage.name(), NAMES[side]);
        match outage {
            Outage::Stop | Outage::Kill => self.agents.start(side)?,
            Outage::Hang => self.agents.get(side)?.process().signal(Signal::CONT)?,
            Outage::Down => drop(self.agents.operators[side].ok(&["up", "--no-invite"])?),
            Outage::BlockedPorts | Outage::BlockedInbound => {
                for site in &self.pair.arctic.sites {
                    site.provider.sh("nft 'add table netdev blocked; delete table netdev blocked'")?;
                }
            }
        }

        self.agents.wait_until_routed(self.pair, &self.uplinks);
        self.pair.ask("an open flow", &mut self.packets)?;
        match outage {
            Outage::Down => self.pair.ask("an open connection", &mut self.proxied)?,
            _ => self.require_response_or_reset()?,
        }
        self.repeat_all_probes()?;
        self.uplinks.check(self.pair)
    }

    /// Makes the provider drop all TCP and UDP of a server that is not a probe's.
    fn block_ports_of(&self, sender: usize) -> Result<()> {
        let name = NAMES[sender];
        let ports = format!("{}-{}", port::OF_PROBES.start(), port::OF_PROBES.end());
        let rule = format!("meta l4proto {{ tcp, udp }} th sport != {ports} th dport != {ports} drop");
        let chain = format!("type filter hook ingress device to-{name} priority 0; {ACCEPT_LATER_FRAGMENTS}; {rule};");
        let table = format!("table netdev blocked {{ chain {name} {{ {chain} }}; }}");
        self.pair.arctic.sites[sender].provider.sh(&format!("nft '{table}'")).map(drop)
    }

    /// A seed that has failed leaves these out, because they would mostly repeat its differences.
    fn repeat_all_probes(&self) -> Result<()> {
        if !self.pair.has_failed() {
            compare_all(self.pair)?;
        }
        Ok(())
    }

    fn ask_open_flows(&mut self) -> Result<()> {
        self.pair.ask("an open flow", &mut self.packets)?;
        self.pair.ask("an open connection", &mut self.proxied)
    }

    /// A connection that may have taken the proxy must go on, or be reset at both ends. Keeps those that go on.
    fn require_response_or_reset(&mut self) -> Result<()> {
        let pair = &*self.pair;
        let kept = in_parallel(std::mem::take(&mut self.proxied), |mut twins| {
            let outcomes = pair.outcomes(&mut twins)?;
            let [_, flow] = &twins;
            if outcomes[1] != Outcome::OpenedThenReset {
                pair.record("an open connection", flow.probe, &outcomes);
                return Ok(Some(twins));
            }

            pair.expect(|| {
                let is_reset = pair.arctic.sites.iter().any(|site| site.services.has_seen_reset(flow.client.name()));
                ensure!(is_reset, "an open connection: {}: only its client sees a reset", flow.probe);
                Ok(())
            });
            Ok(None)
        })?;
        self.proxied = kept.into_iter().flatten().collect();
        Ok(())
    }
}

fn compare_new_flows(pair: &Pair) -> Result<()> {
    pair.compare("a new flow", &between_servers(pair.settings, &[Tcp, Udp], &[port::OPEN, port::CLOSED])).map(drop)
}

/// Returns flows that no proxy takes.
fn never_proxied(settings: &Settings) -> Vec<Probe> {
    in_both_directions(settings, |from, to| {
        let mut senders = vec![Sender::BoundToUplink(from.side)];
        senders.extend(from.guests.map(|_| Sender::Guest(from.side)));
        probes(&[Tcp, Udp], &senders, to.public, &[port::OPEN])
    })
}

fn is_udp([plain, _]: &Twins) -> bool {
    plain.probe.kind == Udp
}
