//! Connections that no route takes, although their server lies in a routed network. Arctic must leave them alone.

use anyhow::Result;

use super::client::Kind::{Tcp, Udp};
use super::known::Situation::Ordinary;
use super::pair::{Pair, Twins};
use super::plan::*;
use super::probes::{LARGE_STREAM_BYTES, padded, probes};

/// Returns open connections that a direct route exempts, and others that are older than their route.
pub(crate) fn open<'a>(pair: &mut Pair<'a>) -> Result<Vec<Twins<'a>>> {
    // A route that fails closed makes neither exception.
    if pair.settings.fails_closed {
        return Ok(vec![]);
    }

    pair.phase = "beside a direct route".into();
    let [plain, arctic] = pair.networks;
    plain.change_routes(|f| format!("add {} via {}", EXEMPT.ip(f), PROVIDER.ip(f)))?;
    for family in FAMILIES {
        arctic.change_service(&["routes", "add", &host(EXEMPT, family), "--direct", "--wait", "--service"])?;
    }
    pair.compare("a new flow", &probes(&[Tcp, Udp], &[LAPTOP, CAMERA, GATEWAY_WAN], EXEMPT, port::OPEN))?;

    let downloads = |to| padded(LARGE_STREAM_BYTES, probes(&[Tcp], &[LAPTOP, GATEWAY_WAN], to, port::OPEN));
    let mut flows = pair.flows(&downloads(EXEMPT))?;
    if !pair.settings.routes_everything {
        flows.extend(pair.flows(&downloads(LATER_ROUTED))?);
    }
    pair.ask("a connection that no route takes", Ordinary, &mut flows)?;

    // The plain gateway gets no such route, because it would take the open connections too.
    pair.phase = "after a new route".into();
    for family in FAMILIES {
        arctic.change_service(&["routes", "add", &host(LATER_ROUTED, family), "--wait", "--service"])?;
    }
    pair.ask("a connection that no route takes", Ordinary, &mut flows)?;
    Ok(flows)
}

fn host(address: Address, family: Family) -> String {
    format!("{}/{}", address.ip(family), family.select(32, 128))
}
