//! Clients that connect again from the same port after a reset, as NFS does. Conntrack then reuses the entry of the old
//! connection, with its marks and labels.

use anyhow::{Result, ensure};

use super::client::Kind::Tcp;
use super::client::Persistence::DespiteDrops;
use super::flow::{Flow, Outcome};
use super::known::Situation::Ordinary;
use super::pair::{Pair, Twins, in_parallel};
use super::plan::*;
use super::probes::{probes, wait_for_tunnel, wait_until_answered_by};
use crate::deadline::DEADLINE;

/// Ends with the deletion of the service.
pub fn run(pair: &mut Pair) -> Result<()> {
    let [plain, arctic] = pair.networks;
    let settings = pair.settings;
    let route_via =
        |router: Address| plain.change_routes(|f| format!("replace {} via {}", settings.routed(f), router.ip(f)));

    let flows = connect(pair, "while its route exists")?;
    reset_and_reconnect(pair, flows)?;

    // A route that fails closed stays closed during a pause.
    if !settings.fails_closed {
        let operator = arctic.operator(&arctic.gateway)?;
        let flows = connect(pair, "during a pause")?;
        route_via(PROVIDER)?;
        operator.ok(&["down"])?;
        wait_until_answered_by(pair, "provider")?;
        reset_and_reconnect(pair, flows)?;

        route_via(FAR_TUNNEL)?;
        operator.ok(&["up", "--no-invite"])?;
        wait_for_tunnel(pair)?;
    }

    let flows = connect(pair, "after the deletion of its service")?;
    route_via(PROVIDER)?;
    arctic.change_service(&["services", "delete", "--yes"])?;
    wait_until_answered_by(pair, "provider")?;
    reset_and_reconnect(pair, flows)
}

fn connect<'a>(pair: &mut Pair<'a>, phase: &str) -> Result<Vec<Twins<'a>>> {
    pair.phase = phase.into();
    let mut flows = pair.flows(&probes(&[Tcp], &[LAPTOP, GATEWAY_WAN], SERVER, port::OPEN))?;
    pair.ask("the first connection of a client that keeps its port", Ordinary, &mut flows)?;
    Ok(flows)
}

fn reset_and_reconnect(pair: &mut Pair, mut flows: Vec<Twins>) -> Result<()> {
    let chain = "type filter hook input priority filter; tcp flags psh reject with tcp reset;";
    on_servers(pair, &format!("table inet reset_all {{ chain input {{ {chain} }}; }}"))?;
    in_parallel(flows.as_flattened_mut(), |flow| {
        let outcome = flow.ask_with(DespiteDrops, DEADLINE)?;
        ensure!(
            !matches!(outcome, Outcome::Answered { .. } | Outcome::Lost),
            "{} is not reset: {outcome:?}",
            flow.probe
        );
        Ok(())
    })?;
    on_servers(pair, "delete table inet reset_all")?;

    let outcomes = in_parallel(flows, |[plain, arctic]| Ok((plain.probe, [reconnect(plain)?, reconnect(arctic)?])))?;
    for (probe, outcomes) in outcomes {
        pair.record("a client that keeps its port", Ordinary, probe, &outcomes);
    }
    Ok(())
}

fn on_servers(pair: &Pair, commands: &str) -> Result<()> {
    pair.networks.iter().try_for_each(|network| network.host_of(SERVER).sh(&format!("nft '{commands}'")).map(drop))
}

/// A reused entry keeps the NAT of the old path even by plain routing, so the outcome leaves out the source.
fn reconnect(old: Flow) -> Result<Outcome> {
    let Flow { network, probe, source_port, .. } = old;
    drop(old);
    Ok(match Flow::from_port(network, probe, source_port)?.ask_with(DespiteDrops, DEADLINE)? {
        Outcome::Answered { by, .. } => Outcome::Answered { by, source: probe.family.any() },
        other => other,
    })
}
