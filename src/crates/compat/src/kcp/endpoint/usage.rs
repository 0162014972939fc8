//! Counts what the sessions with each peer use of the network.

use super::{Endpoint, Handle};
use arctic_core::model::{LossTotals, PeerId, Usage, UsageByPeer};
use arctic_transport::packet::PacketCounts;
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Counts {
    bytes: UsageByPeer,
    /// What has been collected of each session's losses.
    losses: BTreeMap<Handle, LossTotals>,
}

impl Counts {
    pub fn of(&mut self, peer: PeerId) -> &mut Usage {
        self.bytes.entry(peer).or_default()
    }
}

impl Endpoint {
    /// Adds to `used` what has been exchanged with each peer since the last call. `goes_by_udp` says whether the
    /// datagrams that are sent to a peer's loopback address leave this host as datagrams.
    pub fn collect_usage(&mut self, used: &mut UsageByPeer, goes_by_udp: impl Fn(PeerId) -> bool) {
        let Counts { bytes, losses } = &mut self.usage;
        std::mem::take(bytes).into_iter().for_each(|(peer, usage)| *used.entry(peer).or_default() += usage);
        losses.retain(|handle, _| self.connections.contains_key(handle));
        for (handle, connection) in &self.connections {
            let Some(secured) = connection.secured() else { continue };
            let PacketCounts { settled, lost } = secured.session.packet_counts();
            let more = losses.entry(*handle).or_default().advance(settled, lost);
            // On a bridge, TCP hides the path's loss from the session.
            if !secured.path.is_loopback() || goes_by_udp(connection.peer) {
                *used.entry(connection.peer).or_default() += more;
            }
        }
    }
}
