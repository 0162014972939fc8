//! Connection tracking for the IP tunnel. The flow table lets replies pass, and the alias table gives each remote
//! client a unique address on the target peer.

use arctic_core::model::{Family, Mono, PeerId, ServiceId, alias_network};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

/// How often the IP tunnel expires idle flows. A flow is forgotten after it has been idle for one to two times this
/// duration, which equals conntrack's timeout for unknown protocols.
pub(super) const FLOW_IDLE: Duration = Duration::from_secs(600);
/// The pause after which the same ports count as a new flow, which may get another source address. It is conntrack's
/// timeout for UDP, and shorter than the interval of NTP, whose hosts ask each other from the same port.
pub(super) const FLOW_PAUSE: Duration = Duration::from_secs(30);
/// The capacity of one of the IP tunnel's flow tables. Local clients share one table, and each source peer has another.
/// A full table drops its less recently used half.
pub(super) const MAX_FLOWS: usize = 65_536;
/// The number of client addresses that a target peer tracks for one source peer. At the limit, the least recently used
/// address is evicted.
pub(super) const MAX_ALIASES_PER_PEER: usize = 4096;
/// The most alias addresses that a target peer assigns to remote clients, for all source peers together. It is half of
/// the alias network, minus the first and last address. The other half is `kernel::onward_network`.
pub(super) const MAX_ALIASES: u32 = 32_766;
/// The bit that a target peer sets in a remote client's alias address if the packet must continue through another
/// service. It moves the address into `kernel::onward_network`, which the nftables rules capture again.
const ONWARD_BIT: u16 = 0x8000;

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
    pub fn get(&mut self, key: &FlowKey, now: Mono) -> Option<Flow> {
        self.rotate(now);
        if let Some((flow, used)) = self.young.get_mut(key) {
            *used = now;
            return Some(*flow);
        }
        let (flow, _) = self.old.remove(key)?;
        self.insert(*key, flow, now);
        Some(flow)
    }

    /// Returns whether the flow is known and has not paused for `FLOW_PAUSE`. A flow that has is forgotten.
    pub fn keep_if_active(&mut self, key: &FlowKey, now: Mono) -> bool {
        let is_active = self.young.get(key).or(self.old.get(key)).is_some_and(|(_, used)| now - *used < FLOW_PAUSE);
        if !is_active {
            self.remove(key);
        }
        is_active
    }

    pub fn remove(&mut self, key: &FlowKey) {
        self.young.remove(key);
        self.old.remove(key);
    }

    /// Like [`Self::get`], but does not count as a packet of the flow.
    pub fn peek(&self, key: &FlowKey) -> Option<Flow> {
        self.young.get(key).or_else(|| self.old.get(key)).map(|(flow, _)| *flow)
    }

    pub fn insert(&mut self, key: FlowKey, flow: Flow, now: Mono) {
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
    pub fn len(&self) -> usize {
        self.young.len() + self.old.len()
    }
}

#[derive(Debug, Clone, Copy)]
struct Alias {
    address: IpAddr,
    used: Mono,
}

/// Maps the clients of other peers to aliases: unique addresses that represent those clients on the target peer.
#[derive(Debug, Default)]
pub(super) struct Aliases {
    by_client: BTreeMap<(PeerId, IpAddr), Alias>,
    clients: BTreeMap<IpAddr, (PeerId, IpAddr)>,
    /// The host number, within its network, of the address (alias) that was most recently assigned to a remote client.
    last: u32,
}

impl Aliases {
    /// Returns the address (alias) that represents a remote client on this target peer, and assigns one if necessary.
    /// Returns `None` if all aliases are in use.
    pub fn of(&mut self, peer: PeerId, client: IpAddr, now: Mono) -> Option<IpAddr> {
        if let Some(alias) = self.by_client.get_mut(&(peer, client)) {
            alias.used = now;
            return Some(alias.address);
        }
        let taken = self.of_peer(peer).count();
        if taken >= MAX_ALIASES_PER_PEER {
            let oldest = self.of_peer(peer).min_by_key(|(_, alias)| alias.used).map(|(key, _)| *key)?;
            self.forget(oldest);
        }
        let address = self.free(Family::of(client))?;
        self.by_client.insert((peer, client), Alias { address, used: now });
        self.clients.insert(address, (peer, client));
        Some(address)
    }

    /// Returns the address (alias) that represents a remote client on this target peer, without assigning one.
    pub fn existing(&self, peer: PeerId, client: IpAddr) -> Option<IpAddr> {
        self.by_client.get(&(peer, client)).map(|alias| alias.address)
    }

    /// Returns the source peer and the real address of the remote client that an alias address represents.
    pub fn client(&self, alias: IpAddr) -> Option<(PeerId, IpAddr)> {
        self.clients.get(&with_onward(alias, false)).copied()
    }

    pub fn forget_peer(&mut self, peer: PeerId) {
        let all: Vec<_> = self.of_peer(peer).map(|(key, _)| *key).collect();
        all.into_iter().for_each(|key| self.forget(key));
    }

    fn of_peer(&self, peer: PeerId) -> impl Iterator<Item = (&(PeerId, IpAddr), &Alias)> {
        let first = (peer, IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let last = (peer, IpAddr::V6(Ipv6Addr::from(u128::MAX)));
        self.by_client.range(first..=last)
    }

    fn forget(&mut self, key: (PeerId, IpAddr)) {
        if let Some(alias) = self.by_client.remove(&key) {
            self.clients.remove(&alias.address);
        }
    }

    /// Finds an unused address (alias) to represent a remote client. Aliases are assigned round-robin, so that a
    /// released address is not reused immediately.
    fn free(&mut self, family: Family) -> Option<IpAddr> {
        let network = alias_network(family).network();
        (0..MAX_ALIASES).find_map(|_| {
            self.last = self.last % MAX_ALIASES + 1;
            let address = match network {
                IpAddr::V4(net) => Ipv4Addr::from(net.to_bits() | self.last).into(),
                IpAddr::V6(net) => Ipv6Addr::from(net.to_bits() | u128::from(self.last)).into(),
            };
            (!self.clients.contains_key(&address)).then_some(address)
        })
    }
}

/// Returns a remote client's alias address with the bit set or cleared that moves it into `kernel::onward_network`. The
/// nftables rules capture a packet from that network again, so that it continues through one of this peer's own
/// services.
pub(super) fn with_onward(alias: IpAddr, is_onward: bool) -> IpAddr {
    let bit = if is_onward { ONWARD_BIT } else { 0 };
    match alias {
        IpAddr::V4(v4) => Ipv4Addr::from((v4.to_bits() & !u32::from(ONWARD_BIT)) | u32::from(bit)).into(),
        IpAddr::V6(v6) => Ipv6Addr::from((v6.to_bits() & !u128::from(ONWARD_BIT)) | u128::from(bit)).into(),
    }
}

/// Returns whether an address lies in the network of aliases, which represent remote clients on a target peer.
pub(super) fn is_alias(ip: IpAddr) -> bool {
    alias_network(Family::of(ip)).contains(&ip)
}
