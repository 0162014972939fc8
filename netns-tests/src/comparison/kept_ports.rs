//! Clients that connect again from the same port after a reset, as NFS does. Conntrack then reuses the entry of the old
//! connection, with its marks and labels.

use anyhow::{Result, ensure};

use super::client::Kind::{Tcp, Udp};
use super::client::Persistence::DespiteDrops;
use super::flow::{Flow, Outcome};
use super::generator::Settings;
use super::known::Situation::Ordinary;
use super::pair::{Pair, Twins, in_parallel};
use super::plan::*;
use super::probes::{probes, wait_for_tunnel, wait_until_answered_by};
use super::wire::Tap;
use crate::deadline::{DEADLINE, SHORT};

/// Ends with the deletion of the service.
pub(crate) fn run(pair: &mut Pair) -> Result<()> {
    let [plain, arctic] = pair.networks;
    let settings = pair.settings;
    let route_via =
        |router: Address| plain.change_routes(|f| format!("replace {} via {}", settings.routed(f), router.ip(f)));

    across(pair, "while its route exists", |_| Ok(()))?;

    // A route that fails closed stays closed during a pause.
    if !settings.fails_closed {
        let operator = arctic.operator(&arctic.gateway)?;
        if !settings.routes_everything {
            pair.phase = "during a pause without a plain route".into();
            operator.ok(&["down"])?;
            expect_hold(pair)?;
            operator.ok(&["up", "--no-invite"])?;
            wait_for_tunnel(pair)?;
        }

        // With a route of the host for the far site, the traffic falls back.
        arctic.change_routes(|f| format!("replace {} via {}", settings.routed(f), PROVIDER.ip(f)))?;
        across(pair, "during a pause", |pair| {
            route_via(PROVIDER)?;
            operator.ok(&["down"])?;
            wait_until_answered_by(pair, "provider")
        })?;

        route_via(FAR_TUNNEL)?;
        operator.ok(&["up", "--no-invite"])?;
        wait_for_tunnel(pair)?;
    }

    across(pair, "after the deletion of its service", |pair| {
        route_via(PROVIDER)?;
        arctic.change_service(&["services", "delete", "--yes"])?;
        wait_until_answered_by(pair, "provider")
    })
}

/// Checks that nothing for the far site's server takes the default route, where the provider would answer it.
fn expect_hold(pair: &mut Pair) -> Result<()> {
    let arctic = pair.networks[1];
    let tap = Tap::open(&arctic.provider, &arctic.gateway)?;
    let held = probes(&[Tcp, Udp], &[LAPTOP, GATEWAY_WAN], SERVER, port::OPEN);
    in_parallel(held, |probe| Flow::new(arctic, probe)?.ask_within(SHORT))?;

    let mut leaks = tap.take()?;
    leaks.retain(|packet| FAMILIES.iter().any(|family| packet.destination.ip() == SERVER.ip(*family)));
    let report = |packet| format!("{}, a private destination took the default route: {packet}", pair.phase);
    pair.findings.unlisted.extend(leaks.first().map(report));
    Ok(())
}

/// Connects before a change, and again from the same ports after it.
fn across(pair: &mut Pair, phase: &str, change: impl FnOnce(&mut Pair) -> Result<()>) -> Result<()> {
    pair.phase = phase.into();
    let mut flows = pair.flows(&probes(&[Tcp], &[LAPTOP, GATEWAY_WAN], SERVER, port::OPEN))?;
    pair.ask("the first connection of a client that keeps its port", Ordinary, &mut flows)?;

    if hangs_without_route(pair.settings) {
        reset(pair, &mut flows)?;
        change(pair)?;
    } else {
        change(pair)?;
        reset(pair, &mut flows)?;
    }

    let outcomes = in_parallel(flows, |[plain, arctic]| Ok((plain.probe, [reconnect(plain)?, reconnect(arctic)?])))?;
    for (probe, outcomes) in outcomes {
        pair.record("a client that keeps its port", Ordinary, probe, &outcomes);
    }
    Ok(())
}

/// Returns whether a connection gets no reset once its route has gone, which docs/guide/limits.md lists for TCP as packets.
fn hangs_without_route(settings: &Settings) -> bool {
    settings.tcp_as_packets && (settings.src_valid_mark || (settings.bridges && settings.br_netfilter))
}

fn reset(pair: &Pair, flows: &mut [Twins]) -> Result<()> {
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
    on_servers(pair, "delete table inet reset_all")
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
