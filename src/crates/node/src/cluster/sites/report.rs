//! Describes offers, policies and restricted members for `arctic sites` and `arctic doctor`.

use super::{InlineTraffic, Planned, Sites, guard_checks, notes, plan};
use arctic_cluster::membership::{self, Barred, OfferState};
use arctic_core::{
    model::{Check, Finding, OrderBy, PeerId, Refused, TARGETS_PER_SERVICE_MAX, shell_word, words},
    routing::{Declined, Offer, is_default_route},
};
use arctic_store::{PeerRow, StoreError};
use std::collections::BTreeSet;

words! {
    /// What this agent does with an offer.
    pub enum OfferStatus {
        Routed, "routed";
        /// This host offers the network itself.
        Local, "local";
        /// This host does not accept routes.
        Ignored, "ignored";
        Declined, "declined";
    }
}

pub struct SeenOffer {
    pub offer: Offer,
    pub peer_name: String,
    pub status: OfferStatus,
    pub reason: Option<String>,
    /// The state of another server's address, if this host is an inline server.
    pub inline: Option<InlineTraffic>,
}

impl Sites {
    pub async fn offers(&self) -> Result<Vec<SeenOffer>, Refused> {
        let (participant, now) = (self.local.participant()?, self.env.clock.unix());
        let own = participant.identity.peer_id;
        let host = self.read_host(own).await?;
        let (mut planned, services, peers) = self.store.read::<_, StoreError>(|v| {
            Ok((plan(v, &participant, &host, now)?, v.capturing_services()?, v.trusted_peers()?))
        })?;
        let offered = planned.state.record.site.advertise.clone();
        let local = OfferState::Declined(Declined::SameSite);
        planned.services.offers.extend(offered.into_iter().map(|network| (Offer { network, peer: own }, local)));
        let mut seen = describe_all(&planned, &peers);
        for offer in membership::held_outside(&planned.state.held.unwrap_or_default(), &planned.state.exempt) {
            match seen.iter_mut().find(|seen| seen.offer == offer).and_then(|seen| seen.reason.as_mut()) {
                Some(reason) => reason.push_str("; its traffic is dropped"),
                None => {
                    let reason = format!(
                        "it has lost its route, so its traffic is dropped until you run: arctic sites forget {}",
                        offer.network
                    );
                    let peer_name = name_of(offer.peer, &peers);
                    seen.push(SeenOffer {
                        offer,
                        peer_name,
                        status: OfferStatus::Declined,
                        reason: Some(reason),
                        inline: None,
                    });
                }
            }
        }
        notes::mark_paused(&mut seen, own, &services, &self.store.read(|v| v.pause())?);
        notes::annotate(&mut seen, own, &services, &planned.state.site, &host.attached);
        self.add_inline_offers(&mut seen, own)?;
        Ok(seen)
    }

    /// Reports served networks whose interface has no carrier. The kernel keeps the route of a static address in that state.
    pub(super) async fn report_carriers(&self, own: PeerId) -> Result<(), Refused> {
        let links = self.env.kernel.read_host().await.map_err(Refused::internal)?.links;
        let mut findings = vec![];
        for link in
            links.values().filter(|link| link.up && !link.connected && !link.addresses.is_empty() && !link.is_ours())
        {
            let (record, services) = self
                .store
                .read::<_, StoreError>(|v| Ok((membership::site_record(v, own)?, v.capturing_services()?)))?;
            let routes =
                services.iter().filter(|s| s.body.targets().any(|target| target == own)).flat_map(|s| &s.body.routes);
            let served = Vec::from_iter(routes.filter_map(|route| route.dest_cidr).chain(record.site.advertise));
            // A container bridge has no carrier while no container runs, so ignore a bridge that only lies within a wider route.
            let is_served = |net: &ipnet::IpNet| {
                served.iter().any(|wide| {
                    net.contains(wide) || wide.contains(net) && !is_default_route(*wide) && !link.is_bridge()
                })
            };
            findings.extend(link.set_addresses().map(|net| net.trunc()).find(is_served).map(|network| {
                let cause = format!("{network} cannot be reached, because interface {} has no carrier", link.name);
                Finding::new("site.carrier", cause, "Check the cable and the switch.")
            }));
        }
        self.findings.set("carriers", findings);
        Ok(())
    }

    /// Runs the checks of the policies and of the members.
    pub async fn checks(&self) -> Result<Vec<Check>, Refused> {
        let Ok(participant) = self.local.participant() else { return Ok(vec![]) };
        let own = participant.identity.peer_id;
        let (sites, peers) = self.store.read::<_, StoreError>(|v| Ok((membership::sites(v)?, v.trusted_peers()?)))?;
        let mut checks = self.rule_checks(own)?;
        checks.extend(self.duplicate_checks(own).await?);
        let healthy =
            BTreeSet::from_iter(peers.iter().map(|peer| peer.peer_id).filter(|id| self.member.is_healthy(*id)));
        let guards = self.store.read(|v| guard_checks::findings(v, own, self.env.clock.unix(), &healthy))?;
        checks.extend(guards.into_iter().map(Check::from));
        let of_cluster = self.store.read(|v| v.cluster_policy())?;
        let refused = self.store.read(|v| super::refused_routes(v, own))?;
        checks.extend(self.foreign_routes(own)?.into_iter().chain(refused).map(Check::from));
        // Every supported release enforces both, and `version.refused` reports the members that run another.
        if peers.iter().any(PeerRow::is_too_old) {
            checks.extend(
                ["member.restricted", "policy.cluster"]
                    .map(|id| Check::skipped(id, "a member runs a refused release".to_owned())),
            );
        } else if of_cluster.is_some() {
            checks.push(Check::passed("policy.cluster"));
        }
        let grants = self.store.read(|v| membership::grants(v))?;
        if let Some((granted, site)) = grants.get(&own).zip(sites.get(&own)) {
            for network in site.advertise.iter().filter(|offer| !granted.iter().any(|net| net.contains(*offer))) {
                let cause =
                    format!("this host offers {network} outside its grant, so the other hosts decline that offer");
                let fix = "Withdraw the offer, or have an administrator add it to the grant with `arctic sites grant`.";
                checks.push(Finding::new("site.offers", cause, fix).into());
            }
        }
        Ok(checks)
    }
}

/// Returns a finding for each offer that this host makes or should accept, and has no route for.
pub(super) fn findings(plan: &Planned, peers: &[PeerRow]) -> Vec<Finding> {
    let finding = |SeenOffer { offer, peer_name, status, reason, .. }| {
        let (network, peer) = (offer.network, shell_word(&peer_name));
        let fix = match plan.services.offers.get(&offer) {
            Some(OfferState::NoService) => "arctic license status".to_owned(),
            None | Some(OfferState::Declined(Declined::Contested(_))) => format!(
                "Withdraw the offer on {peer_name}. If the network is at that site, name it with the site's other networks: \
                 arctic sites grant {peer} NETWORK..."
            ),
            _ => format!(
                "Withdraw the offer on {peer_name}. If you want the route, run: arctic routes add {network} --via {peer}"
            ),
        };
        let cause = format!("this host has no route for {network}, which {peer_name} offers, because {}", reason?);
        (status == OfferStatus::Declined).then(|| Finding::new("site.offers", cause, fix))
    };
    let own = plan.state.record.site.advertise.iter();
    let stale = own.filter(|offer| plan.state.site.unrouted.iter().any(|part| part.contains(*offer))).map(|network| {
        let cause =
            format!("this host offers {network}, but has lost its route to that network and refuses its traffic");
        let fix = format!("Restore the interface or the route, or run: arctic sites withdraw {network}");
        Finding::new("site.offers", cause, fix)
    });
    describe_all(plan, peers).into_iter().filter_map(finding).chain(stale).collect()
}

fn describe_all(plan: &Planned, peers: &[PeerRow]) -> Vec<SeenOffer> {
    let judged = plan.services.offers.iter().map(|(offer, state)| describe(*offer, *state, peers));
    let barred = plan.barred.iter().map(|(offer, barred)| describe_barred(*offer, barred, peers));
    let mut all: Vec<SeenOffer> = judged.chain(barred).collect();
    all.order_by_key(|seen| seen.offer);
    all
}

fn name_of(id: PeerId, peers: &[PeerRow]) -> String {
    peers.iter().find(|peer| peer.peer_id == id).map_or_else(|| id.to_string(), PeerRow::display_name)
}

fn describe_barred(offer: Offer, barred: &Barred, peers: &[PeerRow]) -> SeenOffer {
    let fault = match barred {
        Barred::NotGranted => "lies outside the networks that were granted to it".to_owned(),
        Barred::Contested(other) => return describe(offer, OfferState::Declined(Declined::Contested(*other)), peers),
        Barred::Granted(other) => {
            format!("overlaps {}, which was granted to {}", other.network, name_of(other.peer, peers))
        }
        Barred::Protected(network) => format!("overlaps {network}, which fails closed for another peer"),
        Barred::FailClosed(service) => format!("overlaps a route of the fail-closed service {service}"),
        Barred::RoutedElsewhere(network) => format!("overlaps {network}, which this host's kernel routes elsewhere"),
    };
    let reason = Some(format!("it comes from a restricted member and {fault}"));
    SeenOffer { offer, peer_name: name_of(offer.peer, peers), status: OfferStatus::Declined, reason, inline: None }
}

fn describe(offer: Offer, state: OfferState, peers: &[PeerRow]) -> SeenOffer {
    let name = |id| name_of(id, peers);
    let declined = |reason: &str| (OfferStatus::Declined, Some(reason.to_owned()));
    let (status, reason) = match state {
        OfferState::Taken => (OfferStatus::Routed, None),
        OfferState::Ignored => (OfferStatus::Ignored, Some("this host does not accept routes".to_owned())),
        OfferState::NoService => declined("the license allows no further service"),
        OfferState::NoTarget => declined(&format!("{TARGETS_PER_SERVICE_MAX} other peers offer the same network")),
        OfferState::Declined(Declined::SameSite) => (OfferStatus::Local, None),
        OfferState::Declined(Declined::Overlaps(local)) => declined(&format!("it overlaps the local network {local}")),
        OfferState::Declined(Declined::DefaultRoute) => declined("it is a default route, or a large part of one"),
        OfferState::Declined(Declined::NotRoutable) => declined("it is not a network that a route can lead to"),
        OfferState::Declined(Declined::Public) => declined("a restricted member can offer only private networks"),
        OfferState::Declined(Declined::Contested(other)) => declined(&format!(
            "it comes from a restricted member and overlaps {}, which {} offers",
            other.network,
            name(other.peer)
        )),
    };
    SeenOffer { offer, peer_name: name(offer.peer), status, reason, inline: None }
}
