//! Connection tracking for the IP tunnel. A flow table lets replies pass.

use arctic_core::{
    model::{Mono, PeerId, ServiceId},
    wire::ip::{TFTP_PORT, UDP},
};
use std::{collections::BTreeMap, net::IpAddr, time::Duration};

/// How often the IP tunnel expires idle flows. A flow is forgotten after it has been idle for one to two times this
/// duration, which equals conntrack's timeout for unknown protocols.
pub(super) const FLOW_IDLE: Duration = Duration::from_secs(600);
/// The pause after which the same ports count as a new flow, which may get another source address. It is conntrack's
/// timeout for UDP, and shorter than the interval of NTP, whose hosts ask each other from the same port.
pub(super) const FLOW_PAUSE: Duration = Duration::from_secs(30);
/// The capacity of one of the IP tunnel's flow tables. Local clients share one table, and each source peer has another.
/// A full table drops its less recently used half.
pub(super) const MAX_FLOWS: usize = 65_536;

/// Identifies a flow by its addresses, protocol and ports, in the direction from client to server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlowKey {
    pub client: IpAddr,
    pub server: IpAddr,
    pub protocol: u8,
    /// The client's and the server's port. `None` for non-first fragments, which carry no ports.
    pub numbers: Option<(u16, u16)>,
}

impl FlowKey {
    pub fn fragments(self) -> Self {
        Self { numbers: None, ..self }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Flow {
    /// The peer at the other end of the tunnel.
    pub peer: PeerId,
    pub service: ServiceId,
    /// The client's real address. On the target peer, the flow key holds the client's alias instead.
    pub client: IpAddr,
    /// The version of the services and routes against which the IP tunnel last checked this flow. The flow is checked
    /// again when they change.
    pub snapshot: u64,
}

/// A bounded table of the IP tunnel's flows, which keeps a current and a previous generation of entries. A flow that
/// sees no packet for a whole generation is dropped when the next one starts.
#[derive(Debug, Default)]
pub(super) struct Flows {
    /// Each flow has the time of its last packet.
    young: BTreeMap<FlowKey, (Flow, Mono)>,
    old: BTreeMap<FlowKey, (Flow, Mono)>,
    since: Option<Mono>,
}

impl Flows {
    pub(crate) fn get(&mut self, key: &FlowKey, now: Mono) -> Option<Flow> {
        self.rotate(now);
        if let Some((flow, used)) = self.young.get_mut(key) {
            *used = now;
            return Some(*flow);
        }
        let (flow, _) = self.old.remove(key)?;
        self.insert(*key, flow, now);
        Some(flow)
    }

    /// Like [`Self::get`], but also starts the flow by which a TFTP server answers a recent request.
    pub(crate) fn get_for_reply(&mut self, key: &FlowKey, now: Mono) -> Option<Flow> {
        self.get(key, now).or_else(|| {
            let request =
                FlowKey { numbers: Some((key.numbers.filter(|_| key.protocol == UDP)?.0, TFTP_PORT)), ..*key };
            let (flow, _) =
                *self.young.get(&request).or(self.old.get(&request)).filter(|(_, used)| now - *used < FLOW_PAUSE)?;
            self.insert(*key, flow, now);
            Some(flow)
        })
    }

    /// Returns whether the flow is known and had a packet within `FLOW_PAUSE`. Otherwise it removes the flow from the table.
    pub(crate) fn keep_if_active(&mut self, key: &FlowKey, now: Mono) -> bool {
        let is_active = self.young.get(key).or(self.old.get(key)).is_some_and(|(_, used)| now - *used < FLOW_PAUSE);
        if !is_active {
            self.remove(key);
        }
        is_active
    }

    pub(crate) fn remove(&mut self, key: &FlowKey) {
        self.young.remove(key);
        self.old.remove(key);
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&FlowKey) -> bool) {
        self.young.retain(|key, _| keep(key));
        self.old.retain(|key, _| keep(key));
    }

    /// Returns each flow with the time of its last packet, without the entries for fragments.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (FlowKey, Flow, Mono)> {
        let whole = self.young.iter().chain(&self.old).filter(|(key, _)| key.numbers.is_some());
        whole.map(|(key, (flow, used))| (*key, *flow, *used))
    }

    /// Like [`Self::get`], but does not count as a packet of the flow.
    pub(crate) fn peek(&self, key: &FlowKey) -> Option<Flow> {
        self.young.get(key).or_else(|| self.old.get(key)).map(|(flow, _)| *flow)
    }

    pub(crate) fn insert(&mut self, key: FlowKey, flow: Flow, now: Mono) {
        self.rotate(now);
        if self.young.len() >= MAX_FLOWS / 2 {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(key, (flow, now));
    }

    fn rotate(&mut self, now: Mono) {
        let since = *self.since.get_or_insert(now);
        if now - since >= FLOW_IDLE {
            self.old = if now - since < 2 * FLOW_IDLE { std::mem::take(&mut self.young) } else { BTreeMap::new() };
            self.young.clear();
            self.since = Some(now);
        }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.young.len() + self.old.len()
    }
}
