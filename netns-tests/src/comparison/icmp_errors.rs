//! Makes the gateway send ICMP errors about open connections. Conntrack gives such an error the entry of its connection, so
//! a rule that is meant for the error can harm the connection.

use anyhow::Result;

use super::client::Kind::Tcp;
use super::known::Situation::Ordinary;
use super::pair::{Pair, Twins};
use super::plan::*;
use super::probes::{LARGE_STREAM_BYTES, padded, probes};

/// This is below the MTU of every generated link, and the least that IPv6 allows.
const NARROW_MTU: u16 = 1280;

/// Narrows the path to the laptop while downloads are open, so that their servers get "fragmentation needed".
pub(crate) fn run<'a>(pair: &mut Pair<'a>, mut flows: Vec<Twins<'a>>) -> Result<()> {
    pair.phase = "before an ICMP error".into();
    flows.extend(pair.flows(&padded(LARGE_STREAM_BYTES, probes(&[Tcp], &[LAPTOP], SERVER, port::OPEN)))?);
    pair.ask("an open connection", Ordinary, &mut flows)?;

    pair.phase = "after an ICMP error".into();
    for network in pair.networks {
        network.change_routes(|family| format!("add {} dev lan mtu lock {NARROW_MTU}", LAPTOP.ip(family)))?;
    }
    pair.ask("an open connection", Ordinary, &mut flows)?;

    pair.networks.iter().try_for_each(|network| network.change_routes(|family| format!("delete {}", LAPTOP.ip(family))))
}
