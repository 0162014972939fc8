//! The inputs that the rest of the agent provides about this host and one peer. All sessions with that peer read them.

use super::{Event, Identity, Reject, message::UNNAMED};
use crate::{congestion::SavedRate, noise::StaticKey};
use arctic_core::model::{HostUplinks, InterfaceId, LocalPort, Mono, Path, PeerId, Rng, Uplink};
use std::{
    collections::VecDeque,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// A path that has worked, with which the next session begins.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Remembered {
    /// The slot of this host's uplink, if that is a named one.
    pub slot: Option<u8>,
    pub remote: SocketAddr,
    pub rate: Option<SavedRate>,
}

pub(super) struct Facts {
    pub identity: Arc<Identity>,
    pub peer: PeerId,
    pub key: StaticKey,
    pub host: HostUplinks,
    pub addresses: Vec<SocketAddr>,
    pub relays: Vec<PeerId>,
    pub remembered: Vec<Remembered>,
    /// Whether the host keeps a session with the peer even without traffic.
    pub is_wanted: bool,
    /// Until when a recent use keeps the session open.
    pub kept_until: Mono,
    /// Until when a caller is waiting for the peer, so that the paths are searched for and tested more often.
    pub watched_until: Mono,
    /// Until when a measurement needs the paths to stay on their ports.
    pub ports_held_until: Mono,
    pub is_leaving: bool,
    pub rng: Rng,
    pub events: VecDeque<Event>,
}

impl Facts {
    /// Returns whether this end leads, which breaks ties between the two ends. The end with the lower public key leads.
    pub(crate) fn leads(&self) -> bool {
        self.identity.public < self.key
    }

    pub(crate) fn is_needed(&self, now: Mono) -> bool {
        self.is_wanted || now < self.kept_until
    }

    /// Returns the index of a path's remote IP in the peer's addresses, which are sorted best first. An unlisted one comes last.
    pub(crate) fn place(&self, path: Path) -> usize {
        let ip = path.remote().map(|remote| remote.ip());
        self.addresses.iter().take_while(|listed| Some(listed.ip()) != ip).count()
    }

    fn follows_routing_table(&self, remote: IpAddr) -> bool {
        let HostUplinks { uplinks, elsewhere } = &self.host;
        let nearest = || elsewhere.get(elsewhere.partition_point(|net| net.broadcast() < remote));
        uplinks.is_empty() || remote.is_loopback() || nearest().is_some_and(|net| net.contains(&remote))
    }

    /// Returns the uplinks that have an address of the same family as `remote`.
    fn uplinks_to(&self, remote: IpAddr) -> impl Iterator<Item = &(InterfaceId, Uplink)> {
        let fits = move |ip: &IpAddr| ip.is_ipv4() == remote.is_ipv4();
        self.host.uplinks.iter().filter(move |(_, uplink)| uplink.addresses.iter().any(fits))
    }

    /// Returns the path to an address through a slot, if there is one.
    pub(crate) fn path(&self, slot: u8, port: LocalPort, remote: SocketAddr) -> Option<Path> {
        let uplink = match self.follows_routing_table(remote.ip()) {
            true => (slot == UNNAMED).then_some(None)?,
            false => Some(self.uplinks_to(remote.ip()).find(|(_, uplink)| uplink.slot == slot)?.0),
        };
        Some(Path::Udp { uplink, local: None, port, remote })
    }

    /// Returns the slot by which a path leaves, or `None` if the path cannot be used any more.
    pub(crate) fn slot_of(&self, path: Path) -> Option<u8> {
        let Path::Udp { uplink, remote, .. } = path else { return Some(UNNAMED) };
        match (uplink, self.follows_routing_table(remote.ip())) {
            (None, true) => Some(UNNAMED),
            (Some(index), false) => Some(self.uplinks_to(remote.ip()).find(|(own, _)| *own == index)?.1.slot),
            _ => None,
        }
    }

    /// Returns the path on which to reply to a datagram. The uplink is chosen by the datagram's destination address, because
    /// Linux answers ARP for all its addresses on each interface. The arrival interface decides only if the address does not.
    pub(crate) fn path_back(&self, arrival: Path) -> Result<Path, Reject> {
        let Path::Udp { uplink, local, port, remote } = arrival else { return Ok(arrival) };
        if self.follows_routing_table(remote.ip()) {
            return Ok(Path::Udp { uplink: None, local, port, remote });
        }
        let fit = |(index, own): &&(InterfaceId, Uplink)| {
            (local.is_some_and(|local| own.addresses.contains(&local)), Some(*index) == uplink, own.is_preferred)
        };
        let best = self.host.uplinks.iter().max_by_key(fit).filter(|(_, own)| !own.addresses.is_empty());
        Ok(Path::Udp { uplink: Some(best.ok_or(Reject::Uplink)?.0), local, port, remote })
    }

    pub(crate) fn saved_rate(&self, slot: Option<u8>, path: Path) -> Option<SavedRate> {
        let ip = path.remote()?.ip();
        self.remembered
            .iter()
            .filter(|known| known.slot == slot && known.remote.ip() == ip)
            .find_map(|known| known.rate)
    }
}
