//! Checks that what passes with an earlier release also passes after the upgrade, unless plain routing stops it too.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::client::Kind::{Tcp, Udp};
use super::client::Persistence;
use super::flow::{Flow, Outcome, Probe};
use super::generator::{Dice, Purpose};
use super::pair::{Pair, in_parallel};
use super::plan::*;
use super::probes::{access_probes, large_probes, probes, wait_for_tunnel};
use super::saved_ruleset::SavedRuleset;
use crate::agent::{Agent, AgentSettings};
use crate::deadline::{ATTEMPT, DEADLINE, poll};

const FIREWALL_STARTED: &str = "reconciler=firewall started";

/// A flow that has passed both by plain routing and with the earlier release.
struct Passed<'a> {
    flow: Flow<'a>,
    plain: Outcome,
    before: Outcome,
}

pub fn can_carry_tcp_as_packets(program: &Path) -> Result<bool> {
    let help = Command::new(program).args(["services", "create", "--help"]).output();
    let help = help.with_context(|| format!("running {}", program.display()))?;
    ensure!(help.status.success(), "{} is no release of Arctic", program.display());
    Ok(String::from_utf8_lossy(&help.stdout).contains("--tcp-as-packets"))
}

/// The agents of both gateways, which change their program one after the other, so that the cluster is mixed in between.
struct Cluster {
    agents: Vec<Agent>,
    /// The processes that a reload has replaced, which still serve their connections.
    draining: Vec<Agent>,
    restarts: bool,
}

/// Upgrades the cluster, takes it back to the earlier release, and upgrades it again.
pub fn run(seed: u64, pair: &mut Pair, mut agents: [Agent; 2]) -> Result<()> {
    let earlier = pair.networks[1].program.as_deref().context("the network has no earlier program")?;
    pair.phase = "before the upgrade".into();
    wait_for_tunnel(pair)?;
    let mut passed = find_what_passes(pair)?;

    let firewalls = agents.iter().map(|agent| SavedRuleset::save(agent.host())).collect::<Result<Vec<_>>>()?;
    if pair.settings.far_end_reloads_first {
        agents.reverse();
    }
    let restarts = Dice::new(seed, Purpose::Upgrade).one_in(4);
    let mut cluster = Cluster { agents: agents.into(), draining: vec![], restarts };
    cluster.switch(pair, "the upgrade", None, |pair| {
        check_new_flows(pair, &mut passed)?;
        if !restarts {
            check(pair, "an open flow", &mut passed, |flow| flow.ask_with(Persistence::DespiteDrops, DEADLINE))?;
        }
        Ok(())
    })?;

    // A release without that flag is older than 0.5.0, and would need `agent prepare-downgrade`.
    if can_carry_tcp_as_packets(earlier)? {
        cluster.switch(pair, "the step back", Some(earlier), |pair| check_new_flows(pair, &mut passed))?;
        passed.extend(add_visitors(pair)?);
        cluster.switch(pair, "the second upgrade", None, |pair| check_new_flows(pair, &mut passed))?;
        // The saved rulesets have no rules for the visitors.
        passed.retain(|passed| passed.flow.probe.from != VISITOR);
    }

    pair.phase = "after a restart of the firewalls with the rulesets that were saved before the upgrade".into();
    firewalls.iter().try_for_each(|saved| saved.restart_firewall(pair.networks[1].scratch()))?;
    wait_for_tunnel(pair)?;
    check_new_flows(pair, &mut passed)
}

impl Cluster {
    /// Gives each agent this program, or the one under test, and runs the checks after each.
    fn switch(
        &mut self,
        pair: &mut Pair,
        what: &str,
        program: Option<&Path>,
        mut checks: impl FnMut(&mut Pair) -> Result<()>,
    ) -> Result<()> {
        for _ in 0..self.agents.len() {
            let mut agent = self.agents.remove(0);
            let host = agent.host().clone();
            let settings = AgentSettings { program: program.map(Path::to_owned), ..agent.settings().clone() };
            let earlier_starts = agent.log()?.matches(FIREWALL_STARTED).count();
            if self.restarts {
                pair.phase = format!("after {what} of {host} by a restart");
                agent.stop()?;
                agent = Agent::start(&host, settings)?;
            } else {
                pair.phase = format!("after {what} of {host} by a reload");
                self.draining.push(agent.reload_with(settings)?);
            }

            wait_for_new_rules(&agent, earlier_starts)?;
            self.agents.push(agent);
            wait_for_tunnel(pair)?;
            checks(pair)?;
        }
        Ok(())
    }
}

/// Until then, the rules of the earlier process serve, with the fault that docs/guide/older-releases.md describes.
fn wait_for_new_rules(agent: &Agent, earlier_starts: usize) -> Result<()> {
    poll(DEADLINE, || {
        let log = agent.log()?;
        let of_new_process = log.split(FIREWALL_STARTED).nth(earlier_starts + 1).unwrap_or_default();
        ensure!(of_new_process.contains("reconciler=firewall applied"), "the new process has not written its rules");
        Ok(())
    })
}

/// Adds a guest network, and returns its flows that reach the provider. A route for everything must leave them alone.
fn add_visitors<'a>(pair: &Pair<'a>) -> Result<Vec<Passed<'a>>> {
    let network = pair.networks[1];
    network.add_visitors()?;

    let found = in_parallel(probes(&[Tcp, Udp], &[VISITOR], PUBLIC_SERVER, port::OPEN), |probe| {
        // The earlier release may need a moment to notice the network, or may block it for good.
        let direct = poll(2 * ATTEMPT, || {
            let mut flow = Flow::new(network, probe)?;
            let before = flow.ask_within(ATTEMPT)?;
            ensure!(before.is_answered_by("provider"), "{probe}: {before:?}");
            Ok(Passed { flow, plain: before.clone(), before })
        });
        Ok(direct.ok())
    })?;
    Ok(found.into_iter().flatten().collect())
}

fn check_new_flows(pair: &mut Pair, passed: &mut [Passed]) -> Result<()> {
    check(pair, "a new flow", passed, |flow| flow.probe.run(flow.network))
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

fn find_what_passes<'a>(pair: &Pair<'a>) -> Result<Vec<Passed<'a>>> {
    let passes = |outcome: &Outcome| matches!(outcome, Outcome::Answered { .. } | Outcome::EchoReply);
    let found = in_parallel(pair.flows(&all_probes())?, |[mut twin, mut flow]| {
        let plain = twin.ask()?;
        if !passes(&plain) {
            return Ok(None);
        }

        // An earlier release may lose a probe without a trace.
        let before = flow.ask_within(2 * ATTEMPT)?;
        Ok(passes(&before).then_some(Passed { flow, plain, before }))
    })?;

    let passed: Vec<_> = found.into_iter().flatten().collect();
    let is_carried_tcp = |passed: &Passed| passed.flow.probe.kind == Tcp && passed.before.is_answered_by("servers");
    ensure!(
        passed.iter().any(is_carried_tcp),
        "the earlier release carries no TCP, so the upgrade would prove nothing"
    );
    Ok(passed)
}

/// Requires a response from the host that responded before, or from the one that plain routing reaches.
fn check(
    pair: &mut Pair,
    what: &str,
    passed: &mut [Passed],
    ask: impl Fn(&mut Flow) -> Result<Outcome> + Sync,
) -> Result<()> {
    let outcomes = in_parallel(passed.iter_mut(), |passed| ask(&mut passed.flow))?;
    pair.findings.probes += outcomes.len();

    for (Passed { flow, plain, before }, now) in passed.iter().zip(outcomes) {
        let still_passes = match &now {
            Outcome::Answered { by, .. } => before.is_answered_by(by) || plain.is_answered_by(by),
            other => other == before,
        };
        if !still_passes {
            let line = format!("{}, {what}: {}: {before:?} before, but {now:?} now", pair.phase, flow.probe);
            pair.findings.unlisted.push(line);
        }
    }
    Ok(())
}
