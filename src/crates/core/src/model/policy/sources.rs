//! The source networks in the `from` clause of a rule.
//!
//! The stored format of a policy lists only peers there. A network is therefore stored as a peer that has the network as
//! its name, and a key that no host can have.

use super::{FindPeer, PeerId, Policy, PolicyPeer, PolicyRule, PublicKey, parse_network, unquoted};
use ipnet::IpNet;
use sha2::{Digest, Sha256};
use std::net::IpAddr;

/// Where traffic comes from.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Sender {
    pub peer: PeerId,
    pub key: PublicKey,
    pub client: Option<IpAddr>,
    /// Whether the client's address lies in a network that the peer offers.
    pub offers_client: bool,
    /// Whether the traffic is addressed to the host whose policy judges it.
    pub targets_host: bool,
}

impl PolicyPeer {
    /// Returns the network that this entry stands for, unless it is a peer.
    pub fn network(&self) -> Option<IpNet> {
        (self.public_key == PublicKey::OF_NETWORKS).then(|| self.name.parse().ok())?
    }
}

impl Policy {
    pub fn has_source_networks(&self) -> bool {
        self.peers.values().any(|entry| entry.network().is_some())
    }

    pub fn source_networks(&self, rule: &PolicyRule) -> impl Iterator<Item = IpNet> {
        rule.from.iter().filter_map(|id| self.peers.get(id)?.network())
    }

    pub fn source_peers(&self, rule: &PolicyRule) -> impl Iterator<Item = PeerId> {
        rule.from.iter().copied().filter(|id| self.peers.get(id).and_then(PolicyPeer::network).is_none())
    }

    /// Returns the text of a rule, with the ids of its peers.
    pub fn text_with_ids(&self, rule: &PolicyRule) -> String {
        rule.text(|id| self.peers.get(&id).and_then(PolicyPeer::network).map_or(id.to_string(), |net| net.to_string()))
    }

    /// Returns whether the `from` clause of a rule matches. An `allow` rule matches a peer's id only together with its
    /// key, and a client's address only if the peer offers that address. A `deny` rule matches without these checks.
    pub(super) fn is_from(&self, rule: &PolicyRule, sender: &Sender) -> bool {
        let has_key = || self.peers.get(&sender.peer).is_some_and(|named| named.public_key == sender.key);
        let client = sender.client.filter(|_| !rule.allows || sender.offers_client);
        rule.from.is_empty()
            || rule.from.contains(&sender.peer) && (!rule.allows || has_key())
            || client.is_some_and(|ip| self.source_networks(rule).any(|network| network.contains(&ip)))
    }
}

/// Returns whether an item of a `from` clause begins with an address, and is therefore read as a network.
pub fn is_source_network(item: &str) -> bool {
    item.split('/').next().is_some_and(|address| address.parse::<IpAddr>().is_ok())
}

/// Reads one item of a `from` clause. A bare address that is the name of an administrator means that peer.
pub(super) fn parse_source(item: &str, find: FindPeer<'_>) -> Result<(PeerId, PolicyPeer), String> {
    if !is_source_network(item) {
        return find(&unquoted(item)?);
    }
    if let Some(peer) = find(item).ok().filter(|(id, _)| !id.is_restricted() && !item.contains('/')) {
        return Ok(peer);
    }
    let name = parse_network(item)?.to_string();
    // A real peer's id begins with its creation time, so an id with the time zero cannot collide with one.
    let mut id = [0; 16];
    id[6..].copy_from_slice(&Sha256::digest(&name)[..10]);
    Ok((PeerId::from_bytes(id), PolicyPeer { name, public_key: PublicKey::OF_NETWORKS }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{Denial, Destination, SigningKey},
        routing::{Offer, Offerers},
    };

    #[test]
    fn a_source_network_allows_only_the_peer_that_offers_it_and_denies_every_peer() {
        let (key, [branch, office]) =
            (SigningKey::from_seed([1; 32]).public(), [1, 2].map(|n| PeerId::from_bytes([n; 16])));
        // A member has named itself after each network.
        let find = |name: &str| Ok((office.restricted(), PolicyPeer { name: name.to_owned(), public_key: key }));
        let parsed = Policy::parse(["allow from 10.1.2.0/24", "deny from 10.1.2.9, fd00::/64"], &find).unwrap();
        let policy: Policy = serde_json::from_str(&serde_json::to_string(&parsed).unwrap()).unwrap();
        assert_eq!(policy.text_of(&policy.rules[1]), "deny from 10.1.2.9/32,fd00::/64");
        let offers = [(branch, "10.1.2.0/23"), (office, "10.1.0.0/16")];
        let offerers = Offerers::from_iter(offers.map(|(peer, net)| Offer { network: net.parse().unwrap(), peer }));
        for (peer, client, expected) in [
            (branch, "10.1.2.2", Ok(0)),
            (branch, "::ffff:10.1.2.2", Ok(0)),
            (branch, "10.1.3.2", Err(Denial::NotAllowed)),
            (office, "10.1.2.2", Err(Denial::NotAllowed)),
            (branch, "10.1.2.9", Err(Denial::Rule(1))),
            (office, "fd00::1", Err(Denial::Rule(1))),
        ] {
            let to = Destination::tcp("10.9.0.1:80".parse().unwrap());
            assert_eq!(policy.decide(&offerers.sender(peer, key, client.parse().ok()), to), expected, "{client}");
        }
    }
}
