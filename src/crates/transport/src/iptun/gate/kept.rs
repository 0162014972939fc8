//! The target peer's side of the flows whose clients keep their addresses (dataplane.md §4).
//!
//! The route of the accepted offer brings a server's reply to the device, where it looks like a request to the client's
//! site. The gate recognises it, so that it returns to the gateway and by the service that the request came from.

use super::{Gate, Passed, Stop, TunnelRefusal, remember, reply_key, request_key};
use crate::iptun::{
    flows::{Flow, FlowKey, Flows},
    packet::{DatagramId, End, Header, Part, Role},
};
use arctic_core::model::{Mono, PeerId};
use std::collections::VecDeque;

/// How many fragmented replies are remembered. Few are needed, because the kernel sends the fragments of a datagram in order,
/// and only packets from other CPUs come between them.
const FRAGMENTED_REPLIES_MAX: usize = 64;

#[derive(Default)]
pub(super) struct KeptFlows {
    /// All peers share this table. A reply to an evicted flow still arrives, as a request by the route of the offer.
    pub flows: Flows,
    /// The flows of the latest replies whose first fragment has passed.
    fragmented: VecDeque<(DatagramId, FlowKey)>,
}

impl Gate {
    /// Returns whether `key` is an active flow that has kept its address and that `peer` may continue. A paused one is removed.
    pub(super) fn is_kept(&mut self, peer: PeerId, key: FlowKey, now: Mono) -> bool {
        let Some(flow) = self.kept.flows.peek(&key) else { return false };
        let is_checked = (flow.peer, flow.snapshot) == (peer, self.snapshots);
        (is_checked || self.forwarding.routes_back(peer, key.client, key.server))
            && self.kept.flows.keep_if_active(&key, now)
    }

    pub(super) fn kept_request(
        &mut self,
        peer: PeerId,
        packet: &mut [u8],
        header: &mut Header,
        now: Mono,
    ) -> Result<Passed, Stop> {
        let role = header.role(packet)?;
        let key = request_key(packet, header).ok_or(TunnelRefusal::NoFlow)?;
        let known = self.kept.flows.get(&key, now).filter(|flow| flow.peer == peer);
        let service = match known.filter(|flow| flow.snapshot == self.snapshots) {
            Some(flow) => flow.service,
            None => self.admit(peer, packet, header, now)?,
        };
        if !matches!(role, Some(Role::ErrorAbout(_))) {
            let flow = Flow { peer, service, client: key.client, snapshot: self.snapshots };
            remember(&mut self.kept.flows, key, flow, header.part, now);
        } else if known.is_none() || header.part != Part::Whole {
            return Err(Stop::Refused { reason: TunnelRefusal::NoFlow, service: Some((service, peer)) });
        } else if !self.forwarding.keeps_address(peer, header.source, header.dest) {
            // The peer does not offer the address of the router that sent this error, so use the client's address instead.
            header.translate(packet, End::Source, key.client);
        }
        Ok(Passed { peer, service, flow: None, to_target: true, len: header.len, was_for: header.dest })
    }

    /// Checks a packet from the TUN device if it is a reply to a client that has kept its address.
    pub(super) fn kept_reply(&mut self, packet: &[u8], header: &Header, now: Mono) -> Option<Result<Passed, Stop>> {
        let id = header.datagram_id(packet);
        let key = if header.part == Part::Later {
            self.kept.fragmented.iter().find(|(of, _)| Some(*of) == id)?.1
        } else {
            if let Some(id) = id {
                self.kept.fragmented.retain(|(of, _)| *of != id);
            }
            reply_key(packet, header).ok()?.0
        };
        let flow = self.kept.flows.peek(&key)?;
        if flow.snapshot != self.snapshots {
            let checked = self.check_reply(key, flow);
            if matches!(checked, Err(Stop::Refused { reason: TunnelRefusal::Policy, .. }))
                && self.kept.flows.keep_if_active(&key, now)
            {
                // Keep the flow and refuse the reply. Without the flow, the reply would pass as a new request and bypass the
                // policy.
                self.kept.flows.insert(key, flow, now);
                return checked.err().map(Err);
            }
            let forwarding = &self.forwarding;
            if checked.is_err()
                || forwarding.unreachable.contains(&flow.peer)
                || !forwarding.routes_back(flow.peer, key.client, key.server)
            {
                self.kept.flows.remove(&key);
                return None;
            }
        }
        self.kept.flows.get(&key, now)?;
        self.kept.flows.insert(key.fragments(), flow, now);
        if let Some(id) = id.filter(|_| header.part == Part::First) {
            self.kept.fragmented.truncate(FRAGMENTED_REPLIES_MAX - 1);
            self.kept.fragmented.push_front((id, key));
        }
        let Flow { peer, service, .. } = flow;
        Some(Ok(Passed { peer, service, flow: None, to_target: false, len: header.len, was_for: header.dest }))
    }
}
