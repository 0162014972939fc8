//! Hosts that tried to join with only the license while the cluster required approval (cluster.md §13).

use super::SourcePrefix;
use arctic_core::model::{Endpoint, Mono, PeerId, PublicKey};
use std::{collections::BTreeMap, net::IpAddr, time::Duration};

/// How long a host stays on the list of hosts waiting for approval after its last attempt to join.
pub(crate) const WAITING_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
pub(crate) const WAITING_MAX: usize = 64;
/// The limit on hosts from one source address on the list of hosts that wait for approval to join. Without it, one
/// machine could invent enough identities to push all other hosts off the list.
pub(crate) const WAITING_PER_SOURCE_MAX: usize = 8;

/// A host that has proved its key and its license, and is waiting for an operator's approval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitingHost {
    pub peer_id: PeerId,
    pub public_key: PublicKey,
    /// The name that the host waiting for approval gave itself, if the name is valid.
    pub name: Option<String>,
    /// The source address of the host's last attempt to join.
    pub source: IpAddr,
    /// The endpoints that the host advertises.
    pub endpoints: Vec<Endpoint>,
    pub last_call: Mono,
    pub is_rejected: bool,
}

/// The hosts that tried to join through this agent and are waiting for an operator's approval. The list is kept in memory only.
#[derive(Debug, Default)]
pub struct WaitingHosts(BTreeMap<PeerId, WaitingHost>);

impl WaitingHosts {
    /// Adds or refreshes a host's pending request to join, and returns whether an operator has rejected the host.
    pub(super) fn handle_call(&mut self, mut host: WaitingHost) -> bool {
        self.0.retain(|_, known| known.is_current(host.last_call));
        match self.0.get(&host.peer_id) {
            // Ignore a request with another key for the same id, because an operator approves the key that the list showed.
            Some(known) if known.public_key != host.public_key => return false,
            Some(known) => host.is_rejected = known.is_rejected,
            None => self.make_room(host.source.into()),
        }
        let is_rejected = host.is_rejected;
        self.0.insert(host.peer_id, host);
        is_rejected
    }

    fn make_room(&mut self, source: SourcePrefix) {
        let is_from_source = |host: &&WaitingHost| SourcePrefix::from(host.source) == source;
        let source_is_full = self.0.values().filter(is_from_source).count() >= WAITING_PER_SOURCE_MAX;
        if source_is_full || self.0.len() >= WAITING_MAX {
            let candidates = self.0.values().filter(|host| !source_is_full || is_from_source(host));
            if let Some(oldest) = candidates.min_by_key(|host| host.last_call).map(|host| host.peer_id) {
                self.0.remove(&oldest);
            }
        }
    }

    /// Returns the hosts that are waiting for approval and whose requests have not expired, ordered by peer id.
    pub fn list(&self, now: Mono) -> Vec<WaitingHost> {
        self.0.values().filter(|host| host.is_current(now)).cloned().collect()
    }

    pub fn set_rejected(&mut self, peer: PeerId, is_rejected: bool) {
        if let Some(host) = self.0.get_mut(&peer) {
            host.is_rejected = is_rejected;
        }
    }

    pub fn forget(&mut self, peer: PeerId) {
        self.0.remove(&peer);
    }
}

impl WaitingHost {
    fn is_current(&self, now: Mono) -> bool {
        now.saturating_since(self.last_call) < WAITING_LIFETIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::SigningKey;

    const NOW: Mono = Mono::from_ms(1_000);

    fn host(number: u8, source: u8) -> WaitingHost {
        WaitingHost {
            peer_id: PeerId::from_bytes([number; 16]),
            public_key: SigningKey::from_seed([number; 32]).public(),
            name: None,
            source: [192, 0, 2, source].into(),
            endpoints: Vec::new(),
            last_call: Mono::from_ms(number.into()),
            is_rejected: false,
        }
    }

    #[test]
    fn the_list_is_bounded_and_one_source_evicts_only_its_own_hosts() {
        let mut waiting = WaitingHosts::default();
        waiting.handle_call(host(0, 1));
        for number in 1..100 {
            waiting.handle_call(host(number, 2));
        }
        assert_eq!(waiting.list(NOW).len(), 1 + WAITING_PER_SOURCE_MAX);
        assert_eq!(waiting.list(NOW)[0], host(0, 1));
        for number in 100..200 {
            waiting.handle_call(host(number, number));
        }
        assert_eq!(waiting.list(NOW).len(), WAITING_MAX);
        assert_eq!(waiting.list(NOW + WAITING_LIFETIME), []);
    }

    #[test]
    fn a_later_attempt_changes_neither_the_key_nor_a_rejection() {
        let mut waiting = WaitingHosts::default();
        assert!(!waiting.handle_call(host(1, 1)));
        waiting.handle_call(WaitingHost { peer_id: host(1, 1).peer_id, ..host(2, 2) });
        assert_eq!(waiting.list(NOW), [host(1, 1)]);
        waiting.set_rejected(host(1, 1).peer_id, true);
        assert!(waiting.handle_call(host(1, 1)));
    }
}
