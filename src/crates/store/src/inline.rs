//! Judges the offers of inline servers by the stored records (sites.md §4).

use super::{StoreError, View};
use arctic_cluster::membership;
use arctic_core::{
    model::{CollectMap, InlineSettings, PeerId, Service, ServiceId, is_inline_service},
    routing::{InlineHost, InlinePeer, InlineTable, is_routable_host, is_single_address},
    wire::record::SiteRecord,
};
use std::{collections::BTreeMap, net::IpAddr};

/// Why this host never takes an address that an inline server offers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InlineBar {
    /// The peer is a restricted member whose grant lacks the address.
    NotGranted,
    /// This member offers the address too.
    Shared(PeerId),
    /// A route of the fail-closed service with this name covers the address.
    FailClosed(String),
}

/// What the records say about the inline servers of the cluster.
#[derive(Default)]
pub struct InlineOffers {
    pub own: Option<InlineSettings>,
    pub peers: BTreeMap<PeerId, PeerOffers>,
}

#[derive(Default)]
pub struct PeerOffers {
    pub addresses: Vec<(IpAddr, Option<InlineBar>)>,
    /// Whether this host keeps a service to the peer. It outlasts changes of the addresses, so that connections do too.
    pub deserves_service: bool,
    pub outgoing: Option<ServiceId>,
    pub incoming: Option<ServiceId>,
}

fn covers(service: &Service, address: IpAddr) -> bool {
    service.body.routes.iter().any(|route| route.dest_cidr.is_none_or(|network| network.contains(&address)))
}

/// Returns the addresses that a member offers as its own, either inline or as a server with a tunnel.
fn claims(record: &SiteRecord) -> impl Iterator<Item = IpAddr> + '_ {
    let single = record.site.advertise.iter().filter(|offer| is_single_address(**offer)).map(|offer| offer.addr());
    record.inline.iter().flat_map(InlineSettings::offered).chain(single)
}

impl View<'_> {
    pub fn inline_settings(&self, peer: PeerId) -> Result<Option<InlineSettings>, StoreError> {
        Ok(membership::site_record(self, peer)?.inline)
    }

    pub fn inline_offers(&self, own: PeerId) -> Result<InlineOffers, StoreError> {
        let (members, grants, services) = (self.trusted_peers()?, membership::grants(self)?, self.services()?);
        let mut records = BTreeMap::new();
        for member in &members {
            records.insert(member.peer_id, membership::site_record(self, member.peer_id)?);
        }
        let mut claimants = BTreeMap::<IpAddr, Vec<PeerId>>::new();
        for (peer, record) in &records {
            claims(record).for_each(|address| claimants.entry(address).or_default().push(*peer));
        }
        let is_granted = |peer: PeerId, address: IpAddr| {
            !peer.is_restricted()
                || grants.get(&peer).is_some_and(|all| all.iter().any(|network| network.contains(&address)))
        };
        let inline_services = services.iter().filter(|service| is_inline_service(&service.body));
        let between = inline_services.map(|s| ((s.body.source_peer_id, s.body.target_peer_id), s.id)).collect_map();
        let guards = Vec::from_iter(services.iter().filter(|s| s.body.fail_closed && s.body.source_peer_id == own));

        let mut peers = BTreeMap::new();
        for member in members.iter().filter(|member| member.peer_id != own && !member.is_too_old()) {
            let peer = member.peer_id;
            let Some(settings) = &records[&peer].inline else { continue };

            let bar = |address| {
                let is_rival = |other: &&PeerId| **other != peer && is_granted(**other, address);
                let rival = || claimants.get(&address)?.iter().find(is_rival).map(|other| InlineBar::Shared(*other));
                let guard =
                    || guards.iter().find(|s| covers(s, address)).map(|s| InlineBar::FailClosed(s.body.name.clone()));
                let ungranted = (!is_granted(peer, address)).then_some(InlineBar::NotGranted);
                ungranted.or_else(guard).or_else(rival)
            };
            let offered = settings.offered().filter(|address| is_routable_host(*address));
            let offers = PeerOffers {
                addresses: offered.map(|address| (address, bar(address))).collect(),
                deserves_service: !peer.is_restricted() || grants.contains_key(&peer),
                outgoing: between.get(&(own, peer)).copied(),
                incoming: between.get(&(peer, own)).copied(),
            };
            peers.insert(peer, offers);
        }
        Ok(InlineOffers { own: records.remove(&own).and_then(|record| record.inline), peers })
    }

    /// Returns what the engines of this host need, apart from the routes. `services` are those that concern it.
    pub fn inline_table(&self, own: PeerId, services: &[Service]) -> Result<InlineTable, StoreError> {
        let services =
            services.iter().filter(|service| is_inline_service(&service.body)).map(|service| service.id).collect();
        let Some(InlineSettings { addresses, short_cut, carry_near, .. }) = self.inline_settings(own)? else {
            return Ok(InlineTable { services, ..InlineTable::default() });
        };

        let (pause, inherited) = (self.pause()?, self.inherited(own)?);
        let mut peers = BTreeMap::new();
        for (peer, offers) in self.inline_offers(own)?.peers {
            let Some((outgoing, incoming)) = offers.outgoing.zip(offers.incoming) else { continue };
            let settings = self.inline_settings(peer)?.unwrap_or_default();
            let free = offers.addresses.into_iter().filter(|(_, bar)| bar.is_none());
            let translated = settings.addresses.iter().filter(|address| address.offered != address.local);
            let known = InlinePeer {
                addresses: free.map(|(address, _)| address).collect(),
                outgoing,
                incoming,
                is_paused: pause.covers(outgoing),
                carries_near: settings.carry_near,
                predates_upgrade: inherited.has_inline(outgoing),
                behind_nat: translated.map(|address| address.offered).collect(),
                routes: vec![],
            };
            peers.insert(peer, known);
        }
        Ok(InlineTable { own: Some(InlineHost { addresses, short_cut, carries_near: carry_near }), peers, services })
    }

    /// Describes a setting that fails closed, if this host is an inline server and that setting contradicts it.
    pub fn guard_against_inline(&self, own: PeerId) -> Result<Option<String>, StoreError> {
        let record = membership::site_record(self, own)?;
        if record.inline.is_none() {
            return Ok(None);
        }
        if record.options.fail_closed {
            return Ok(Some("--fail-closed".to_owned()));
        }

        let offers = self.inline_offers(own)?;
        // An automatic service is about to follow the site's option.
        let is_guard = |s: &&Service| s.body.fail_closed && s.body.source_peer_id == own && !s.body.automatic;
        for service in self.services()?.iter().filter(is_guard) {
            let offered = offers.peers.values().flat_map(|peer| &peer.addresses).map(|(address, _)| *address);
            // The target may not be inline yet. A route for just its endpoint leads to the server itself.
            let endpoints = self.peer(service.body.target_peer_id)?.map(|row| row.all_endpoints()).unwrap_or_default();
            let is_named = |ip: &IpAddr| service.body.routes.iter().any(|route| route.dest_cidr == Some((*ip).into()));
            let named = endpoints.iter().filter_map(|endpoint| endpoint.ip()).filter(is_named);
            if let Some(address) = offered.chain(named).find(|address| covers(service, *address)) {
                return Ok(Some(format!("the fail-closed route of service {} to {address}", service.body.name)));
            }
        }
        Ok(None)
    }
}
