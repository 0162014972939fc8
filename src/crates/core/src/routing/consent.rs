//! What a host without a policy has agreed to deliver (sites.md §2).

use super::{Inherited, internet, is_default_route, overlap};
use crate::{
    model::{Destination, PeerId, Ports, Service},
    wire::record::SiteRecord,
};
use ipnet::IpNet;

/// Completes a sentence about a host that delivers nothing.
pub const NOTHING_AGREED: &str = "has agreed to deliver nothing that other members route to it; to change that, run `arctic \
                                  policy allow --to NETWORK` as root there";

/// The default is that of a gateway which is an administrator and offers nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Consent {
    offers: Vec<IpNet>,
    /// Whether the host delivers nothing if it has no offers. Otherwise it then follows the routes of its peers.
    needs_offers: bool,
    /// Whether the policy of the cluster can only narrow what the host delivers.
    pub obeys_only_root: bool,
    /// The source peer, the destination and the ports of each route that the host delivered before its upgrade.
    inherited: Vec<(PeerId, Option<IpNet>, Ports)>,
}

impl Consent {
    pub fn of(host: PeerId, record: &SiteRecord) -> Self {
        Self {
            offers: record.site.advertise.clone(),
            needs_offers: record.inline.is_some() || host.is_restricted(),
            obeys_only_root: record.obeys_only_root(),
            inherited: vec![],
        }
    }

    pub fn offers(&self) -> &[IpNet] {
        &self.offers
    }

    /// Adds the routes to `host` that `inherited` lists.
    pub fn with_inherited(mut self, host: PeerId, services: &[Service], inherited: &Inherited) -> Self {
        for service in services.iter().filter(|service| service.body.targets().any(|target| target == host)) {
            let from = service.body.source_peer_id;
            self.inherited.extend(inherited.routes_of(service).map(|(dest, ports)| (from, dest, ports)));
        }
        self
    }

    /// Returns whether the host delivers a peer's traffic. `is_own` says whether the destination is the host itself.
    pub fn covers(&self, from: PeerId, to: Destination, is_own: bool) -> bool {
        let is_inherited = |(peer, dest, ports): &(PeerId, Option<IpNet>, Ports)| {
            *peer == from && dest.is_none_or(|dest| dest.contains(&to.ip)) && ports.may_match(to)
        };
        let is_public = !is_own && internet().iter().any(|public| public.contains(&to.ip));
        self.offers_cover(from, to.ip.into(), is_public) || self.inherited.iter().any(is_inherited)
    }

    /// Returns whether the host delivers at least a part of a network for a peer.
    pub fn covers_part_of(&self, from: PeerId, network: IpNet) -> bool {
        let is_inherited = |(peer, dest, _): &(PeerId, Option<IpNet>, Ports)| {
            *peer == from && dest.is_none_or(|dest| overlap(dest, network))
        };
        self.offers_cover(from, network, internet().iter().any(|public| overlap(*public, network)))
            || self.inherited.iter().any(is_inherited)
    }

    /// Returns whether the host delivers a peer's whole route, by inheritance or because it follows that peer's routes.
    pub fn covers_all_of(&self, from: PeerId, network: IpNet) -> bool {
        let is_inherited = |(peer, dest, _): &(PeerId, Option<IpNet>, Ports)| {
            *peer == from && dest.is_none_or(|dest| dest.contains(&network))
        };
        let is_public = internet().iter().any(|public| public.contains(&network));
        self.follows_routes_to(network) && (is_public || !from.is_restricted())
            || self.inherited.iter().any(is_inherited)
    }

    /// Returns whether a network has public addresses that the host delivers for any peer without offering them by name.
    pub fn covers_public_part_of(&self, network: IpNet) -> bool {
        self.follows_routes_to(network) && internet().iter().any(|public| overlap(*public, network))
    }

    fn follows_routes_to(&self, network: IpNet) -> bool {
        self.offers.is_empty() && !self.needs_offers
            || self.offers.iter().any(|offer| is_default_route(*offer) && overlap(*offer, network))
    }

    /// Returns whether the host passes a peer's traffic on to a site that offers its destination, and so has agreed itself.
    pub fn may_relay(&self) -> bool {
        !self.needs_offers
    }

    pub fn covers_anything_of(&self, from: PeerId) -> bool {
        !self.needs_offers || !self.offers.is_empty() || self.inherited.iter().any(|(peer, ..)| *peer == from)
    }

    fn offers_cover(&self, from: PeerId, network: IpNet, is_public: bool) -> bool {
        // A restricted member gets nothing private unless an offer names it.
        let may_go_anywhere = is_public || !from.is_restricted();
        if self.offers.is_empty() {
            return !self.needs_offers && may_go_anywhere;
        }
        self.offers.iter().any(|offer| overlap(*offer, network) && (may_go_anywhere || !is_default_route(*offer)))
    }
}
