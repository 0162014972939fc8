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

/// Upgrades one agent after the other, so that the cluster is mixed in between.
pub fn run(seed: u64, pair: &mut Pair, mut agents: [Agent; 2]) -> Result<()> {
    pair.phase = "before the upgrade".into();
    wait_for_tunnel(pair)?;
    let mut passed = find_what_passes(pair)?;

    let firewalls = agents.iter().map(|agent| SavedRuleset::save(agent.host())).collect::<Result<Vec<_>>>()?;
    let restarts = Dice::new(seed, Purpose::Upgrade).one_in(4);
    if pair.settings.far_end_reloads_first {
        agents.reverse();
    }

    let mut running = vec![];
    for mut agent in agents {
        let host = agent.host().clone();
        let settings = AgentSettings { program: None, ..agent.settings().clone() };
        if restarts {
            pair.phase = format!("after the upgrade of {host} by a restart");
            agent.stop()?;
            running.push(Agent::start(&host, settings)?);
        } else {
            pair.phase = format!("after the upgrade of {host} by a reload");
            running.extend([agent.reload_with(settings)?, agent]);
        }

        running.iter().try_for_each(wait_for_new_rules)?;
        wait_for_tunnel(pair)?;
        check(pair, "a new flow", &mut passed, |flow| flow.probe.run(flow.network))?;
        if !restarts {
            check(pair, "an open flow", &mut passed, |flow| flow.ask_with(Persistence::DespiteDrops, DEADLINE))?;
        }
    }

    pair.phase = "after a restart of the firewalls with the rulesets that were saved before the upgrade".into();
    firewalls.iter().try_for_each(|saved| saved.restart_firewall(pair.networks[1].scratch()))?;
    wait_for_tunnel(pair)?;
    check(pair, "a new flow", &mut passed, |flow| flow.probe.run(flow.network))?;
    Ok(())
}

/// Until then, the rules of the earlier release serve, with the fault that docs/guide/upgrade.md describes.
fn wait_for_new_rules(agent: &Agent) -> Result<()> {
    poll(DEADLINE, || {
        let log = agent.log()?;
        let of_new_process = log.split("reconciler=firewall started").nth(2).unwrap_or_default();
        ensure!(of_new_process.contains("reconciler=firewall applied"), "the new process has not written its rules");
        Ok(())
    })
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
