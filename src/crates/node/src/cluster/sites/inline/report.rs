//! The answer to whether the traffic with each inline server is carried, and its forms as findings, offers and events.

use super::{
    super::{OfferStatus, SeenOffer},
    CHECK,
    causes::{Cause, Weight, cause},
};
use crate::events::kinds::{InlineChange, NewEvent};
use arctic_api_types::responses;
use arctic_core::{
    model::{Finding, InlineState, PeerId, UnixTime},
    routing::Offer,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

/// A cause that should pass in a moment counts as a failure after this time.
pub(super) const STARTING_MAX: Duration = Duration::from_secs(60);

/// Whether some traffic with another inline server is carried, since when, and otherwise why not.
#[derive(Debug, Clone)]
pub struct InlineTraffic {
    /// When this process first saw the present state.
    pub since: UnixTime,
    /// Carried traffic has no cause.
    pub cause: Option<Cause>,
}

impl InlineTraffic {
    fn following(earlier: Option<&Self>, cause: Option<Cause>, now: UnixTime) -> Self {
        let mut traffic = Self { since: now, cause };
        if let Some(earlier) = earlier.filter(|earlier| earlier.state() == traffic.state()) {
            traffic.since = earlier.since;
        }
        traffic
    }

    pub fn state(&self) -> InlineState {
        self.cause.as_ref().map_or(InlineState::Carried, |cause| cause.weight.state())
    }

    fn weight(&self) -> Option<Weight> {
        self.cause.as_ref().map(|cause| cause.weight)
    }

    pub fn to_response(&self) -> responses::InlineTraffic {
        responses::InlineTraffic {
            state: self.state().to_string(),
            since: self.since.to_string(),
            reason: self.cause.as_ref().map(|cause| cause.reason.clone()),
            fix: self.cause.as_ref().map(|cause| cause.fix.clone()),
        }
    }
}

/// The state of all addresses that other servers offer.
#[derive(Default)]
pub struct InlineReport {
    pub(super) is_inline: bool,
    pub(super) carries_near: bool,
    pub(super) own: Vec<IpAddr>,
    pub(super) names: BTreeMap<PeerId, String>,
    /// What keeps this host from carrying anything.
    pub(super) faults: Vec<Finding>,
    pub(super) unproven: Vec<Finding>,
    pub(super) addresses: BTreeMap<(PeerId, IpAddr), InlineTraffic>,
    pub(super) peers: BTreeMap<PeerId, InlineTraffic>,
    /// Since when each address has had a transient cause.
    pub(super) starting_since: BTreeMap<(PeerId, IpAddr), UnixTime>,
}

impl InlineReport {
    /// Returns the state of the traffic with a peer. It is carried if that of any of the peer's addresses is.
    pub fn of_peer(&self, peer: PeerId) -> Option<&InlineTraffic> {
        self.peers.get(&peer)
    }

    pub(super) fn name(&self, peer: PeerId) -> String {
        self.names.get(&peer).cloned().unwrap_or_else(|| peer.to_string())
    }

    /// Adds a peer with the cause of each of its addresses. A state that `earlier` has too keeps its time.
    pub(super) fn add_peer(
        &mut self,
        peer: PeerId,
        mut causes: Vec<(IpAddr, Option<Cause>)>,
        earlier: &Self,
        now: UnixTime,
    ) {
        for (address, cause) in &mut causes {
            let Some(cause) = cause.as_mut().filter(|cause| cause.weight == Weight::Transient) else { continue };
            let since = earlier.starting_since.get(&(peer, *address)).copied().unwrap_or(now);
            self.starting_since.insert((peer, *address), since);
            if now >= since.plus(STARTING_MAX) {
                cause.weight = Weight::Minor;
            }
        }

        let deciding =
            causes.iter().map(|(_, cause)| cause).min_by_key(|cause| cause.as_ref().map(|cause| cause.weight));
        let of_peer = deciding.cloned().unwrap_or_else(|| {
            let name = self.name(peer);
            let fix = format!("Check that the inline interfaces of {name} are up, and have addresses.");
            Some(cause(Weight::Transient, format!("{name} offers no address"), fix))
        });
        self.peers.insert(peer, InlineTraffic::following(earlier.peers.get(&peer), of_peer, now));

        for (address, cause) in causes {
            let offer = (peer, address);
            self.addresses.insert(offer, InlineTraffic::following(earlier.addresses.get(&offer), cause, now));
        }
    }

    fn carried(&self) -> BTreeSet<(PeerId, IpAddr)> {
        self.addresses.iter().filter(|(_, traffic)| traffic.cause.is_none()).map(|(offer, _)| *offer).collect()
    }

    pub(super) fn is_settled(&self) -> bool {
        self.addresses.values().all(|traffic| traffic.state() != InlineState::Starting)
    }

    /// Returns the faults of this host, and one finding for each peer and cause.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let is_well = |traffic: &InlineTraffic| matches!(traffic.weight(), None | Some(Weight::Intended));
        let well = self.addresses.iter().filter(|(_, traffic)| is_well(traffic));
        let served = BTreeSet::from_iter(well.map(|((peer, address), _)| (*peer, address.is_ipv4())));
        // Whoever wants the encryption must hear of a whole family that both servers have, and that travels in clear.
        let is_served = |peer, is_ipv4| {
            let is_wanted = self.carries_near && self.own.iter().any(|own| own.is_ipv4() == is_ipv4);
            served.contains(&(peer, is_ipv4)) || (!is_wanted && served.contains(&(peer, !is_ipv4)))
        };

        let mut grouped = BTreeMap::<_, Vec<String>>::new();
        for ((peer, address), traffic) in &self.addresses {
            let counts = |cause: &&Cause| match cause.weight {
                Weight::Paused | Weight::Problem => true,
                Weight::Minor => !is_served(*peer, address.is_ipv4()),
                Weight::Intended | Weight::Transient | Weight::Unreachable => false,
            };
            if let Some(Cause { reason, fix, .. }) = traffic.cause.as_ref().filter(counts) {
                grouped.entry((*peer, reason, fix)).or_default().push(address.to_string());
            }
        }

        let in_clear = grouped.into_iter().map(|((peer, reason, fix), addresses)| {
            let (name, addresses) = (self.name(peer), addresses.join(", "));
            Finding::new(CHECK, format!("traffic with {name} ({addresses}) travels in clear, because {reason}"), fix)
        });
        self.faults.iter().chain(&self.unproven).cloned().chain(in_clear).collect()
    }

    /// Adds the inline offers to a list, and explains those of servers with a tunnel.
    pub(super) fn add_to(&self, seen: &mut Vec<SeenOffer>, own: PeerId) {
        let offer = |peer, address: IpAddr, status| SeenOffer {
            offer: Offer { network: address.into(), peer },
            peer_name: self.name(peer),
            status,
            reason: None,
            inline: None,
        };
        let mut added = Vec::from_iter(self.own.iter().map(|address| offer(own, *address, OfferStatus::Local)));
        for (&(peer, address), traffic) in &self.addresses {
            let reason = traffic.cause.as_ref().map(|cause| {
                format!("it stays on the wire, because {}. {}", cause.reason, Finding::labelled(&cause.fix))
            });
            let status = match traffic.cause {
                None => OfferStatus::Routed,
                Some(_) if self.is_inline => OfferStatus::Declined,
                Some(_) => OfferStatus::Ignored,
            };
            let inline = self.is_inline.then(|| traffic.clone());
            added.push(SeenOffer { reason, inline, ..offer(peer, address, status) });
        }

        seen.retain(|known| added.iter().all(|new| new.offer != known.offer));
        seen.extend(added);
        seen.sort_by_key(|seen| seen.offer);
    }

    /// Returns the events for the traffic that has moved between Arctic and the wire, or has failed without having been carried.
    pub(super) fn changes_since(&self, earlier: &Self) -> Vec<NewEvent> {
        let now = self.carried();
        let mut grouped = BTreeMap::<_, Vec<IpAddr>>::new();
        let has_failed =
            |report: &Self, peer| report.of_peer(peer).map(InlineTraffic::state) == Some(InlineState::Failed);
        let mut changed = &earlier.carried() ^ &now;
        changed
            .extend(self.addresses.keys().filter(|(peer, _)| has_failed(self, *peer) && !has_failed(earlier, *peer)));
        for offer in &changed {
            let cause = self.addresses.get(offer).and_then(|traffic| traffic.cause.as_ref());
            let reason = cause.map_or("it is no longer offered inline", |cause| &cause.reason);
            grouped.entry((offer.0, (!now.contains(offer)).then_some(reason))).or_default().push(offer.1);
        }

        let event = |((peer_id, reason), addresses): ((PeerId, Option<&str>), _)| {
            let name = earlier.names.get(&peer_id).cloned().unwrap_or_else(|| self.name(peer_id));
            let change = InlineChange { peer_id, name, addresses, reason: reason.map(str::to_owned) };
            if reason.is_some() { NewEvent::InlineInClear(change) } else { NewEvent::InlineCarried(change) }
        };
        grouped.into_iter().map(event).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer() -> PeerId {
        PeerId::from_bytes([1; 16])
    }

    fn following(earlier: &InlineReport, second: u64, weights: &[Option<Weight>]) -> InlineReport {
        let address = |(n, weight): (u8, &Option<Weight>)| {
            (IpAddr::from([192, 0, 2, n]), weight.map(|weight| cause(weight, format!("{weight:?}"), "")))
        };
        let mut report = InlineReport::default();
        report.add_peer(peer(), (1..).zip(weights).map(address).collect(), earlier, UnixTime::from_secs(second));
        report
    }

    // accepts: 128-1
    #[test]
    fn a_peer_has_failed_or_is_paused_only_if_a_finding_gives_the_same_reason() {
        use Weight::{Intended, Minor, Paused, Problem, Transient, Unreachable};
        let weights =
            [None, Some(Paused), Some(Problem), Some(Intended), Some(Minor), Some(Transient), Some(Unreachable)];
        for pair in weights.into_iter().flat_map(|one| weights.map(|other| [one, other])) {
            let report = following(&InlineReport::default(), 1, &pair);
            let traffic = report.of_peer(peer()).unwrap();

            assert_eq!(traffic.state() == InlineState::Carried, pair.contains(&None));
            let Some(cause) = &traffic.cause else { continue };
            let is_reported = report.findings().iter().any(|finding| finding.cause.ends_with(&cause.reason));
            assert_eq!(is_reported, matches!(traffic.state(), InlineState::Failed | InlineState::Paused), "{pair:?}");
        }
    }

    // accepts: 128-1
    #[test]
    fn a_peer_that_was_never_carried_fails_with_one_event() {
        let starting = following(&InlineReport::default(), 1, &[Some(Weight::Transient)]);
        let failed = following(&starting, 2, &[Some(Weight::Problem)]);

        assert!(matches!(failed.changes_since(&starting)[..], [NewEvent::InlineInClear(_)]));
        assert!(following(&failed, 3, &[Some(Weight::Minor)]).changes_since(&failed).is_empty());
    }

    // accepts: 128-1
    #[test]
    fn a_start_that_takes_a_minute_has_failed() {
        let mut report = InlineReport::default();
        let steps = [
            (1, InlineState::Starting),
            (60, InlineState::Starting),
            (61, InlineState::Failed),
            (62, InlineState::Failed),
        ];
        for (second, state) in steps {
            report = following(&report, second, &[Some(Weight::Transient)]);
            assert_eq!(report.of_peer(peer()).unwrap().state(), state);
            assert_eq!(report.findings().len(), usize::from(state == InlineState::Failed));
        }
    }

    // accepts: 127-2
    #[test]
    fn a_family_in_clear_is_reported_to_those_who_want_the_encryption() {
        let [v4, v6] = ["192.0.2.1", "2001:db8::1"].map(|address| address.parse::<IpAddr>().unwrap());
        for (carries_near, own, count) in [(true, vec![v4, v6], 1), (true, vec![v6], 0), (false, vec![v4, v6], 0)] {
            let mut report = InlineReport { carries_near, own, ..InlineReport::default() };
            let causes = vec![(v4, Some(cause(Weight::Minor, "it is silent", ""))), (v6, None)];
            report.add_peer(peer(), causes, &InlineReport::default(), UnixTime::from_secs(1));
            assert_eq!(report.findings().len(), count);
        }
    }

    // accepts: 128-1
    #[test]
    fn the_time_changes_with_the_state_and_not_with_its_reason() {
        let mut report = InlineReport::default();
        let steps =
            [(1, None, 1), (2, None, 1), (3, Some(Weight::Problem), 3), (4, Some(Weight::Minor), 3), (5, None, 5)];
        for (second, weight, since) in steps {
            report = following(&report, second, &[weight]);
            assert_eq!(report.of_peer(peer()).unwrap().since, UnixTime::from_secs(since));
        }
    }
}
