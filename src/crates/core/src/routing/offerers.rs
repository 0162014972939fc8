//! Finds the peers that offer an address, for the source networks of policies (sites.md §2).

use super::{Offer, is_single_address, overlap};
use crate::model::{PeerId, PublicKey, Sender};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Offerers {
    peers: BTreeMap<IpNet, BTreeSet<PeerId>>,
    prefix_lengths: BTreeSet<u8>,
}

impl FromIterator<Offer> for Offerers {
    fn from_iter<I: IntoIterator<Item = Offer>>(offers: I) -> Self {
        let mut table = Self::default();
        for Offer { network, peer } in offers {
            table.peers.entry(network).or_default().insert(peer);
            table.prefix_lengths.insert(network.prefix_len());
        }
        table
    }
}

impl Offerers {
    /// Returns the peers that offer exactly the address `ip`, followed by those that offer the smallest network around it.
    pub fn of(&self, ip: IpAddr) -> impl Iterator<Item = PeerId> {
        let networks = self.prefix_lengths.iter().rev().filter_map(|length| IpNet::new(ip, *length).ok());
        let gateways = networks.filter(|net| !is_single_address(*net)).find_map(|net| self.peers.get(&net.trunc()));
        self.peers.get(&ip.into()).into_iter().chain(gateways).flatten().copied()
    }

    pub fn longest_match(&self, ip: IpAddr) -> Option<IpNet> {
        self.peers.keys().copied().filter(|network| network.contains(&ip)).max_by_key(IpNet::prefix_len)
    }

    pub fn offer_any_of(&self, network: IpNet) -> bool {
        self.peers.keys().any(|offered| overlap(*offered, network))
    }

    pub fn sender(&self, peer: PeerId, key: PublicKey, client: Option<IpAddr>) -> Sender {
        let client = client.map(|ip| ip.to_canonical());
        Sender {
            peer,
            key,
            client,
            targets_host: false,
            offers_client: client.is_some_and(|ip| self.of(ip).any(|other| other == peer)),
        }
    }
}
