//! Says which site an address belongs to, so that a host can contain restricted members (sites.md §3) and keep
//! the addresses of clients (dataplane.md §4).

use super::{DeliveryLimits, is_default_route, is_single_address};
use crate::model::PeerId;
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    ThisHost,
    Peer(PeerId),
}

/// The networks whose site this host knows. The longest prefix decides.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SiteMap {
    pub limits: DeliveryLimits,
    owners: BTreeMap<IpNet, BTreeSet<Owner>>,
    prefix_lengths: BTreeSet<u8>,
    /// Whether each owner has only single addresses.
    are_servers: BTreeMap<Owner, bool>,
    /// The broadcast and anycast addresses at which this host receives, each with its own addresses on that network.
    shared_addresses: BTreeMap<IpAddr, BTreeSet<IpAddr>>,
    /// The networks to whose servers this host delivers traffic with the client's own source address.
    keeping: Vec<IpNet>,
    /// Whether the servers on this host itself see their clients too, even if the host offers nothing.
    pub keeps_for_host: bool,
    /// The public address that NAT gives this host, if other servers are to see that one.
    pub public_sources: BTreeMap<IpNet, IpAddr>,
}

impl SiteMap {
    /// Notes a network. A default route is ignored, because it says nothing about a site.
    pub fn insert(&mut self, network: IpNet, owner: Owner) {
        if !is_default_route(network) {
            self.owners.entry(network.trunc()).or_default().insert(owner);
            self.prefix_lengths.insert(network.prefix_len());
            *self.are_servers.entry(owner).or_insert(true) &= is_single_address(network);
        }
    }

    /// Notes an address of one of this host's interfaces, such as 10.0.0.1/24.
    pub fn insert_address(&mut self, address: IpNet) {
        self.insert(address, Owner::ThisHost);
        self.insert(address.addr().into(), Owner::ThisHost);
        self.limits.own_addresses.insert(address.addr());
        if address.prefix_len() + 1 < address.max_prefix_len() {
            // The lowest address is the subnet-router anycast address of IPv6, and a broadcast address before Linux 5.14.
            let broadcast = address.addr().is_ipv4().then(|| address.broadcast());
            for shared in broadcast.into_iter().chain([address.network()]) {
                self.shared_addresses.entry(shared).or_default().insert(address.addr());
            }
        }
    }

    /// Notes that this host delivers the traffic for its `public` address to its `own` one.
    pub fn insert_public_address(&mut self, public: IpAddr, own: IpAddr) {
        self.shared_addresses.entry(public).or_default().insert(own);
        // Other sites route an offered address back to this host, so their servers can go on seeing it.
        if self.keeps_for_host && !self.keeps_addresses_for(own) {
            self.public_sources.insert(own.into(), public);
        }
    }

    /// Returns the addresses that this host offers, unless it offers a network too.
    pub(super) fn server_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let is_server = self.keeping.iter().copied().all(is_single_address);
        self.keeping.iter().filter(move |_| is_server).map(IpNet::addr)
    }

    pub(super) fn is_server(&self, peer: PeerId) -> bool {
        self.are_servers.get(&Owner::Peer(peer)) == Some(&true)
    }

    /// Lets the servers in `networks` see the addresses of their clients.
    pub fn keep_addresses_in(&mut self, networks: Vec<IpNet>) {
        self.keeping = networks;
    }

    pub(super) fn keeps_addresses_for(&self, server: IpAddr) -> bool {
        self.keeping.iter().any(|network| network.contains(&server))
    }

    /// Returns whether `server` is this host, and is to see the addresses of its clients.
    pub(super) fn keeps_addresses_for_host(&self, server: IpAddr) -> bool {
        self.keeps_for_host
            && (self.limits.own_addresses.contains(&server) || self.public_sources.values().any(|ip| *ip == server))
    }

    pub(super) fn is_at_site_of(&self, peer: PeerId, ip: IpAddr) -> bool {
        self.owners_of(ip).is_some_and(|owners| owners.contains(&Owner::Peer(peer)))
    }

    /// Returns this host's own addresses for which the broadcast, anycast or public address `ip` stands.
    pub(crate) fn host_behind(&self, ip: IpAddr) -> impl Iterator<Item = IpAddr> + '_ {
        self.shared_addresses.get(&ip).into_iter().flatten().copied()
    }

    pub fn is_at_another_site(&self, ip: IpAddr) -> bool {
        self.owners_of(ip).is_some_and(|owners| !owners.contains(&Owner::ThisHost))
    }

    pub(super) fn is_at_this_site(&self, ip: IpAddr) -> bool {
        self.owners_of(ip).is_some_and(|owners| owners.contains(&Owner::ThisHost))
    }

    /// Returns whether `ip` belongs to this restricted member, and not to this host or an administrator as well.
    pub fn belongs_to(&self, member: PeerId, ip: IpAddr) -> bool {
        let is_restricted = |owner: &Owner| matches!(owner, Owner::Peer(peer) if peer.is_restricted());
        self.owners_of(ip)
            .is_some_and(|owners| owners.contains(&Owner::Peer(member)) && owners.iter().all(is_restricted))
    }

    fn owners_of(&self, ip: IpAddr) -> Option<&BTreeSet<Owner>> {
        let ip = ip.to_canonical();
        self.prefix_lengths.iter().rev().find_map(|length| self.owners.get(&IpNet::new(ip, *length).ok()?.trunc()))
    }
}
