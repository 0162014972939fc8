//! Checks that Arctic's own diagnosis agrees with what the probes have found.

use anyhow::Result;
use serde_json::Value;

use super::client::Kind;
use super::flow::{Outcome, Probe};
use super::network::Network;
use super::pair::{Pair, in_parallel};
use super::plan::{DualStack, GATEWAY_WAN, port};

/// A target peer watches only so many tests of one source peer at once.
const TESTS_AT_ONCE: usize = 4;

/// Requires that `doctor` has a finding and `test` fails for each probe that has failed only with Arctic.
pub(crate) fn explain_failures(pair: &mut Pair) -> Result<()> {
    let (network, mut failed) = (pair.networks[1], std::mem::take(&mut pair.failed_with_arctic));
    // `test` cannot know the size of a client's datagrams.
    failed.retain(|probe| probe.kind != Kind::UnfragmentedUdp);
    // `doctor` comes first, because it also counts the probes of `test`. It cannot see the servers' rule for the DSCP.
    let found = [has_finding(network, true)?, has_finding(network, false)?];
    for probe in failed.iter().filter(|probe| probe.port != port::WITH_DSCP) {
        let is_at_gateway = probe.port != port::BLOCKED_IN_FAR_OUTPUT;
        if !found[usize::from(!is_at_gateway)] {
            pair.findings.unlisted.push(format!("{probe} fails only with Arctic, but doctor has no finding"));
        }
    }
    compare_with_test(pair, Vec::from_iter(failed.into_iter().map(|probe| (probe, false))))
}

/// Requires that `test` passes for exactly those of the probes that get a response through Arctic.
pub(crate) fn agree_with_test(pair: &mut Pair, probes: &[Probe]) -> Result<()> {
    let outcomes = in_parallel(probes, |probe| probe.run(pair.networks[1]))?;
    let passes = outcomes.iter().map(|outcome| matches!(outcome, Outcome::Answered { by, .. } if by == "servers"));
    compare_with_test(pair, Vec::from_iter(probes.iter().copied().zip(passes)))
}

fn compare_with_test(pair: &mut Pair, expected: Vec<(Probe, bool)>) -> Result<()> {
    let network = pair.networks[1];
    for batch in expected.chunks(TESTS_AT_ONCE) {
        for ((probe, passes), result) in batch.iter().zip(in_parallel(batch, |(probe, _)| test(network, *probe))?) {
            if *passes != (result["result"] == "open") {
                let verb = if *passes { "passes" } else { "fails" };
                pair.findings.unlisted.push(format!("{probe} {verb} with Arctic, but test says {result}"));
            }
        }
    }
    Ok(())
}

fn test(network: &Network, Probe { kind, family, from, to, port, .. }: Probe) -> Result<Value> {
    let (dest, client) = (std::net::SocketAddr::new(to.ip(family), port).to_string(), from.ip(family).to_string());
    let mut arguments = vec!["test", "-j", &dest];
    arguments.extend(["--src", &client].into_iter().filter(|_| from != GATEWAY_WAN));
    arguments.extend((kind != Kind::Tcp).then_some("--udp"));
    Ok(serde_json::from_str(&network.operator(&network.gateway)?.run(&arguments)?.stdout)?)
}

fn has_finding(network: &Network, is_at_gateway: bool) -> Result<bool> {
    let operator = network.operator(if is_at_gateway { &network.gateway } else { &network.far })?;
    let checks: Vec<Value> = serde_json::from_str(&operator.run(&["doctor", "-j"])?.stdout)?;
    let id = if is_at_gateway { "fw.input_drop" } else { "fw.forward_drop" };
    Ok(checks.iter().any(|check| check["id"] == id && (check["status"] == "fail" || check["status"] == "warn")))
}
