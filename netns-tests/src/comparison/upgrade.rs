//! Upgrades two gateways from an earlier release, one after the other.
//!
//! What passed before must pass after each step, and what a firewall stopped must stay stopped. Only Arctic leads to the far
//! site's servers, so a response from them shows that it has carried the flow. Nothing for them may leave in clear, unless
//! the gateway's agent is stopped and its service does not fail closed.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};

use super::client::Kind::{Tcp, Udp};
use super::client::Persistence;
use super::flow::{Flow, Outcome, Probe};
use super::generator::{Dice, Purpose};
use super::network::Network;
use super::pair::{Pair, alongside, in_parallel};
use super::plan::*;
use super::probes::{RELOAD_PROBE_INTERVAL, access_probes, large_probes, probes, wait_for_tunnel};
use super::saved_ruleset::SavedRuleset;
use super::wire::Tap;
use crate::agent::{Agent, AgentSettings};
use crate::deadline::{DEADLINE, SHORT, poll};

const FIREWALL_STARTED: &str = "reconciler=firewall started";

/// How an agent changes its program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpgradeMethod {
    Reload,
    Restart,
}

impl UpgradeMethod {
    pub fn draw(seed: u64) -> UpgradeMethod {
        if Dice::new(seed, Purpose::Upgrade).one_in(4) { UpgradeMethod::Restart } else { UpgradeMethod::Reload }
    }
}

impl fmt::Display for UpgradeMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            UpgradeMethod::Reload => "a reload",
            UpgradeMethod::Restart => "a restart",
        })
    }
}

/// A flow, and its outcomes by plain routing and with the earlier release.
struct Baseline<'a> {
    flow: Flow<'a>,
    plain: Outcome,
    before: Outcome,
}

/// The agents of both gateways, which change their program one after the other, so that the cluster is mixed in between.
struct Cluster<'a> {
    agents: Vec<Agent>,
    /// The processes that a reload has replaced, which still serve their connections.
    draining: Vec<Agent>,
    method: UpgradeMethod,
    earlier: &'a Path,
    uplink: Uplink,
    baselines: Vec<Baseline<'a>>,
}

/// Whether the flows that began with the earlier release must still work.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OpenFlows {
    Checked,
    Ignored,
}

/// Upgrades the cluster, takes it back to the earlier release, and upgrades it again. The same gateway goes first each time,
/// so each of the two runs the new program beside the other's earlier one.
pub(crate) fn run(seed: u64, pair: &mut Pair, mut agents: [Agent; 2]) -> Result<()> {
    let [plain, arctic] = pair.networks;
    let earlier = arctic.program.as_deref().context("the network has no earlier program")?;
    pair.phase = "before the upgrade".into();
    wait_for_tunnel(pair)?;

    let plain_tap = Tap::open(&plain.provider, &plain.gateway)?;
    let baselines = find_baselines(pair)?;
    let uplink = Uplink::watch(arctic, &plain_tap)?;

    let firewalls = agents.iter().map(|agent| SavedRuleset::save(agent.host())).collect::<Result<Vec<_>>>()?;
    if pair.settings.far_end_reloads_first {
        agents.reverse();
    }
    let method = UpgradeMethod::draw(seed);
    let mut cluster = Cluster { agents: agents.into(), draining: vec![], method, earlier, uplink, baselines };

    // A restart resets the connections of the proxy.
    let open_flows = if method == UpgradeMethod::Reload { OpenFlows::Checked } else { OpenFlows::Ignored };
    cluster.switch(pair, "the upgrade", None, open_flows)?;
    cluster.switch(pair, "the step back", Some(earlier), OpenFlows::Ignored)?;
    cluster.switch(pair, "the second upgrade", None, OpenFlows::Ignored)?;

    pair.phase = "after a restart of the firewalls with the rulesets that were saved before the upgrade".into();
    firewalls.iter().try_for_each(|saved| saved.restart_firewall(arctic.scratch()))?;
    wait_for_tunnel(pair)?;
    cluster.check_new_flows(pair)?;

    pair.phase = "after the upgraded agents were killed".into();
    cluster.draining.clear();
    cluster.agents.clear();
    cluster.check_guard(pair)
}

impl Cluster<'_> {
    /// Gives each agent this program, or the one under test, and checks the flows after each.
    fn switch(&mut self, pair: &mut Pair, what: &str, program: Option<&Path>, open_flows: OpenFlows) -> Result<()> {
        for _ in 0..self.agents.len() {
            let agent = self.agents.remove(0);
            let step = format!("{what} of {} by {}", agent.host(), self.method);
            let settings = AgentSettings { program: program.map(Path::to_owned), ..agent.settings().clone() };

            pair.phase = format!("during {step}");
            let agent = match self.method {
                UpgradeMethod::Reload => self.reload(pair, agent, settings)?,
                UpgradeMethod::Restart => self.restart(pair, agent, settings)?,
            };
            self.agents.push(agent);

            pair.phase = format!("after {step}");
            self.check_new_flows(pair)?;
            if open_flows == OpenFlows::Checked {
                self.check_open_flows(pair)?;
            }
            self.check_command_lines(pair.networks[1])?;
            self.uplink.check(pair)?;
        }
        Ok(())
    }

    /// Reloads an agent while the laptop keeps opening flows, each of which must reach the server.
    fn reload(&mut self, pair: &mut Pair, mut agent: Agent, settings: AgentSettings) -> Result<Agent> {
        let arctic = pair.networks[1];
        let keep_asking = |done: &AtomicBool| {
            while !done.load(Ordering::Relaxed) {
                for probe in laptop_probes() {
                    let outcome = probe.run(arctic)?;
                    ensure!(outcome.is_answered_by("servers"), "a new flow: {probe}: {outcome:?}");
                }
                thread::sleep(RELOAD_PROBE_INTERVAL);
            }
            Ok(())
        };
        let reload = || {
            let earlier_starts = agent.log()?.matches(FIREWALL_STARTED).count();
            let old = agent.reload_with(settings)?;
            wait_for_new_rules(&agent, earlier_starts)?;
            Ok(old)
        };

        let ((), old) = alongside(keep_asking, reload)?;
        self.draining.push(old);
        Ok(agent)
    }

    fn restart(&mut self, pair: &mut Pair, agent: Agent, settings: AgentSettings) -> Result<Agent> {
        let host = agent.host().clone();
        let earlier_starts = agent.log()?.matches(FIREWALL_STARTED).count();
        agent.stop()?;
        self.check_guard(pair)?;

        let agent = Agent::start(&host, settings)?;
        wait_for_new_rules(&agent, earlier_starts)?;
        wait_for_tunnel(pair)?;
        if !pair.settings.fails_closed {
            self.uplink.forget()?;
        }
        Ok(agent)
    }

    /// While an agent is gone, a service that fails closed must get no response and send nothing in clear.
    fn check_guard(&self, pair: &mut Pair) -> Result<()> {
        if !pair.settings.fails_closed {
            return Ok(());
        }

        let arctic = pair.networks[1];
        in_parallel(laptop_probes(), |probe| {
            let outcome = Flow::new(arctic, probe)?.ask_within(SHORT)?;
            ensure!(!passes(&outcome), "the guard lets {probe} pass: {outcome:?}");
            Ok(())
        })?;
        self.uplink.check(pair)
    }

    fn check_new_flows(&mut self, pair: &mut Pair) -> Result<()> {
        check(pair, "a new flow", self.baselines.iter_mut().collect(), |flow| flow.probe.run(flow.network))
    }

    fn check_open_flows(&mut self, pair: &mut Pair) -> Result<()> {
        let open = self.baselines.iter_mut().filter(|baseline| passes(&baseline.before)).collect();
        check(pair, "an open flow", open, |flow| flow.ask_with(Persistence::DespiteDrops, DEADLINE))
    }

    /// The command lines of both releases must be able to read the service from each agent.
    fn check_command_lines(&self, network: &Network) -> Result<()> {
        for agent in &self.agents {
            for program in [Some(self.earlier.to_owned()), None] {
                let operator = network.operator(agent.host())?.with_program(program);
                let services: Vec<serde_json::Value> = operator.json(&["services", "list"])?;
                ensure!(services.len() == 1, "{} lists the services {services:?}", agent.host());
            }
        }
        Ok(())
    }
}

/// Watches the uplink of the gateway with Arctic for packets to the far site.
struct Uplink {
    tap: Tap,
    /// The destinations that the gateway's own rules and routes send to the provider by plain routing too.
    exempt: BTreeSet<IpAddr>,
}

impl Uplink {
    /// The tap of the plain network must have seen all probes.
    fn watch(arctic: &Network, plain_tap: &Tap) -> Result<Uplink> {
        let exempt: BTreeSet<_> = plain_tap.take()?.iter().map(|packet| packet.destination.ip()).collect();
        let hides_leaks = FAMILIES.iter().any(|&family| exempt.contains(&SERVER.ip(family)));
        ensure!(!hides_leaks, "plain routing sends the server's packets to the provider, so no leak could show");
        Ok(Uplink { tap: Tap::open(&arctic.provider, &arctic.gateway)?, exempt })
    }

    /// Reports the first packet that has left in clear since the last call.
    fn check(&self, pair: &mut Pair) -> Result<()> {
        let leak = self.tap.take()?.into_iter().find(|packet| {
            let destination = packet.destination.ip();
            SERVER.site_contains(destination) && !self.exempt.contains(&destination) && !packet.is_proof()
        });
        if let Some(packet) = leak {
            pair.findings.unlisted.push(format!("{}, a packet left in clear: {packet}", pair.phase));
        }
        Ok(())
    }

    /// Discards the packets of a time in which traffic may take plain routing.
    fn forget(&self) -> Result<()> {
        self.tap.take().map(drop)
    }
}

/// Until then, the rules of the earlier process serve, and the probes would not test the new ones.
fn wait_for_new_rules(agent: &Agent, earlier_starts: usize) -> Result<()> {
    poll(DEADLINE, || {
        let log = agent.log()?;
        let of_new_process = log.split(FIREWALL_STARTED).nth(earlier_starts + 1).unwrap_or_default();
        ensure!(of_new_process.contains("reconciler=firewall applied"), "the new process has not written its rules");
        Ok(())
    })
}

/// Returns the probes that every generated firewall admits.
fn laptop_probes() -> Vec<Probe> {
    probes(&[Tcp, Udp], &[LAPTOP], SERVER, port::OPEN)
}

/// Returns a probe for each generated rule, except for the limits, which a probe would use up.
fn all_probes() -> Vec<Probe> {
    let ports = port::SERVED.filter(|port| ![port::RATE_LIMITED, port::WITH_QUOTA].contains(port));
    let others = [
        (REROUTED, port::OPEN),
        (PUBLIC_SERVER, port::FORWARDED),
        (FAR_LAN, port::BLOCKED_AT_FAR_END),
        (FAR_LAN, port::FORWARDED_AT_FAR_END),
    ];

    let mut all = [access_probes(), large_probes()].concat();
    all.extend(probes(&[Tcp, Udp], &[LAPTOP, STRANGER], GATEWAY_WAN, port::FORWARDED));
    for (to, port) in ports.map(|port| (SERVER, port)).chain(others) {
        all.extend(probes(&[Tcp, Udp], &[LAPTOP], to, port));
    }
    all
}

fn passes(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Answered { .. } | Outcome::EchoReply)
}

/// Returns the flows that pass both by plain routing and with the earlier release, and those that both stop.
fn find_baselines<'a>(pair: &Pair<'a>) -> Result<Vec<Baseline<'a>>> {
    let found = in_parallel(pair.flows(&all_probes())?, |[mut twin, mut flow]| {
        let plain = twin.ask()?;
        let before = flow.ask()?;
        let is_alike = passes(&plain) == passes(&before) && before != Outcome::Lost;
        Ok(is_alike.then_some(Baseline { flow, plain, before }))
    })?;

    let baselines: Vec<_> = found.into_iter().flatten().collect();
    for kind in [Tcp, Udp] {
        let is_carried =
            |baseline: &Baseline| baseline.flow.probe.kind == kind && baseline.before.is_answered_by("servers");
        ensure!(
            baselines.iter().any(is_carried),
            "the earlier release carries no {kind:?}, so the upgrade would prove nothing"
        );
    }
    Ok(baselines)
}

/// A flow that passed needs a response from the same host as before, or from the one that plain routing reaches. Any other
/// flow must get none.
fn check(
    pair: &mut Pair,
    what: &str,
    mut baselines: Vec<&mut Baseline>,
    ask: impl Fn(&mut Flow) -> Result<Outcome> + Sync,
) -> Result<()> {
    let outcomes = in_parallel(baselines.iter_mut(), |baseline| ask(&mut baseline.flow))?;
    pair.findings.probes += outcomes.len();

    for (Baseline { flow, plain, before }, now) in baselines.into_iter().zip(outcomes) {
        let is_unchanged = match &now {
            Outcome::Answered { by, .. } => before.is_answered_by(by) || plain.is_answered_by(by),
            other => passes(other) == passes(before),
        };
        if !is_unchanged {
            let line = format!("{}, {what}: {}: {before:?} before, but {now:?} now", pair.phase, flow.probe);
            pair.findings.unlisted.push(line);
        }
    }
    Ok(())
}
