//! Describes offers, policies and restricted members for `arctic sites` and `arctic doctor`.

use super::{Sites, plan, policy::why_open};
use crate::store::{PeerRow, StoreError};
use arctic_cluster::membership::{self, AutomaticPlan, OfferState};
use arctic_core::{
    model::{Check, Finding, PeerId, Refused, TARGETS_PER_SERVICE_MAX, shell_word, words},
    routing::{Declined, Offer},
};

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
}

impl Sites {
    pub async fn offers(&self) -> Result<Vec<SeenOffer>, Refused> {
        let (participant, attached, now) = (self.local.participant()?, self.attached().await?, self.env.clock.unix());
        let own = participant.identity.peer_id;
        let (mut planned, mut sites, peers) = self.store.read::<_, StoreError>(|v| {
            Ok((plan(v, &participant, &attached, now)?, membership::sites(v)?, v.trusted_peers()?))
        })?;
        let offered = sites.remove(&own).unwrap_or_default().advertise;
        let local = OfferState::Declined(Declined::SameSite);
        planned.offers.extend(offered.into_iter().map(|network| (Offer { network, peer: own }, local)));
        Ok(planned.offers.iter().map(|(offer, state)| describe(*offer, *state, &peers)).collect())
    }

    /// Runs the checks `policy.rules`, `policy.open` and `member.restricted`.
    pub async fn checks(&self) -> Result<Vec<Check>, Refused> {
        let Ok(participant) = self.local.participant() else { return Ok(vec![]) };
        let own = participant.identity.peer_id;
        let (policy, sites, peers, services) = self.store.read::<_, StoreError>(|v| {
            Ok((v.policy(own)?, membership::sites(v)?, v.trusted_peers()?, v.services()?))
        })?;
        let has_restricted = peers.iter().any(|peer| peer.peer_id.is_restricted());
        let offers = sites.get(&own).is_some_and(|site| !site.advertise.is_empty());
        let mut checks = self.rule_checks(own)?;
        if let Some(cause) = why_open(policy.as_ref()) {
            if has_restricted || offers || policy.is_some() {
                checks.push(Finding::new("policy.open", cause, "arctic policy allow --to NETWORK").into());
            } else if services.iter().any(|service| service.body.targets().any(|target| target == own)) {
                // A cluster of administrators that uses no offers is not expected to have policies.
                checks.push(Check::skipped("policy.open", cause));
            }
        }
        for peer in peers.iter().filter(|peer| has_restricted && !peer.enforces_restrictions()) {
            let cause =
                format!("{} runs a release that treats restricted members as administrators", peer.display_name());
            checks.push(
                Finding::new("member.restricted", cause, "Upgrade Arctic on that peer, or delete the peer.").into(),
            );
        }
        Ok(checks)
    }
}

/// Returns a finding for each offer that this host should accept and has no route for.
pub(super) fn findings(plan: &AutomaticPlan, peers: &[PeerRow]) -> Vec<Finding> {
    let finding = |(offer, state): (&Offer, &OfferState)| {
        let SeenOffer { peer_name, status, reason, .. } = describe(*offer, *state, peers);
        let (network, peer) = (offer.network, shell_word(&peer_name));
        let fix = match state {
            OfferState::NoService => "arctic license status".to_owned(),
            _ => format!(
                "Withdraw the offer on {peer_name}. If you want the route, run: arctic routes add {network} --via {peer}"
            ),
        };
        let cause = format!("this host has no route for {network}, which {peer_name} offers, because {}", reason?);
        (status == OfferStatus::Declined).then(|| Finding::new("site.offers", cause, fix))
    };
    plan.offers.iter().filter_map(finding).collect()
}

fn describe(offer: Offer, state: OfferState, peers: &[PeerRow]) -> SeenOffer {
    let name =
        |id: PeerId| peers.iter().find(|peer| peer.peer_id == id).map_or_else(|| id.to_string(), PeerRow::display_name);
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
    SeenOffer { offer, peer_name: name(offer.peer), status, reason }
}
