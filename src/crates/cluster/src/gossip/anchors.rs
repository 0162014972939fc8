//! Chooses this agent's anchors, and learns from their rosters which other peers are alive (docs/internals/gossip.md).

use super::{
    Gossip,
    roster::{ANNOUNCE_PAUSE, Roster, RosterNote, Sighting},
};
use arctic_core::{
    model::{CollectMap, Mono, OrderBy, PeerId},
    routing::is_clearly_shorter,
    wire::gossip::Digests,
};
use std::{collections::BTreeMap, time::Duration};

/// The number of anchors per agent. With two, one can fail without interrupting the reports.
const ANCHORS: usize = 2;
/// How long a heartbeat or an anchor's report shows that a peer is alive. This is shorter than the silence limit, which leaves
/// time to contact the peer directly before declaring it dead.
pub(super) const LATE_AFTER: Duration = Duration::from_secs(20);
/// When the anchors stop reporting on peers, this agent sends each a heartbeat after a random delay of up to this time.
const LAPSE_SPREAD_MS: u64 = 5000;
/// The limit on the peers in one anchor's roster.
const LISTED_MAX: usize = 16_384;

#[derive(Debug, Clone, Default)]
pub(super) struct Anchors {
    /// Whether this host can connect to each peer, where that has been tried.
    pub can_dial: BTreeMap<PeerId, bool>,
    /// The RTT to each peer that this host can connect to.
    distances: BTreeMap<PeerId, Duration>,
    /// The anchor that was chosen for its short RTT, in place of the second in the common order.
    near: Option<PeerId>,
    pub chosen: BTreeMap<PeerId, Anchor>,
    /// The peers that an anchor has recently reported to be alive. They need not be trusted yet.
    pub reports: BTreeMap<PeerId, Report>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Anchor {
    roster: Option<Roster>,
    /// When the anchor last showed that this roster is its current one.
    confirmed_at: Mono,
    is_outdated: bool,
    is_fetching: bool,
}

#[derive(Debug, Clone)]
pub(super) struct Report {
    pub sighting: Sighting,
    pub digests: Digests,
    pub anchor: PeerId,
    pub at: Mono,
}

impl Anchors {
    pub(crate) fn forget(&mut self, peer: PeerId) {
        self.chosen.remove(&peer);
        self.reports.retain(|_, report| report.anchor != peer);
    }
}

impl Gossip {
    /// Sets the RTT to each peer that this host can connect to.
    pub fn set_distances(&mut self, distances: BTreeMap<PeerId, Duration>) {
        self.anchors.distances = distances;
    }

    pub fn roster_note(&self, to: PeerId) -> RosterNote {
        let version = if self.roster.followers.contains(&to) { self.roster.version } else { 0 };
        RosterNote { version, follows: self.anchors.chosen.contains_key(&to) }
    }

    /// Handles the roster note of a heartbeat or its response. Records whether the sender follows this agent and, if the sender
    /// is an anchor, whether its roster must be fetched again.
    pub fn handle_roster_note(&mut self, from: PeerId, note: RosterNote, now: Mono) {
        self.now = now;
        if !note.follows {
            self.roster.followers.remove(&from);
        } else if self.roster.followers.insert(from) {
            self.update_roster();
        }
        let Some(anchor) = self.anchors.chosen.get_mut(&from) else { return };
        anchor.is_outdated = anchor.roster.as_ref().is_none_or(|roster| roster.version != note.version);
        if !anchor.is_outdated {
            anchor.confirmed_at = now;
            self.read_rosters();
        }
    }

    /// Returns an anchor whose roster must be fetched, with the version that this agent has. The driver must pass the outcome
    /// to [`Self::handle_roster`].
    pub fn poll_roster_request(&mut self) -> Option<(PeerId, u64)> {
        let (peer, anchor) =
            self.anchors.chosen.iter_mut().find(|(_, anchor)| anchor.is_outdated && !anchor.is_fetching)?;
        (anchor.is_outdated, anchor.is_fetching) = (false, true);
        Some((*peer, anchor.roster.as_ref().map_or(0, |roster| roster.version)))
    }

    /// Stores a fetched roster. `None` means that the request failed, and the anchor's next heartbeat then causes a retry.
    pub fn handle_roster(&mut self, from: PeerId, fetched: Option<Roster>, now: Mono) {
        self.now = now;
        let Some(anchor) = self.anchors.chosen.get_mut(&from) else { return };
        anchor.is_fetching = false;
        let Some(mut roster) = fetched else { return };
        if roster.is_partial {
            let Some(earlier) = anchor.roster.take() else { return };
            roster.peers = earlier.peers.into_iter().chain(roster.peers).collect_map();
        }
        (anchor.roster, anchor.confirmed_at) = (Some(roster).filter(|roster| roster.peers.len() <= LISTED_MAX), now);
        self.read_rosters();
    }

    pub(crate) fn is_reported(&self, peer: PeerId) -> bool {
        self.anchors.reports.contains_key(&peer)
    }

    /// Returns when the last message came from the peer itself.
    pub fn heard_at(&self, peer: PeerId) -> Option<Mono> {
        Some(self.links.get(&peer)?.heard()?.at)
    }

    pub(super) fn hears(&self, peer: PeerId) -> bool {
        let heard = self.links.get(&peer).filter(|link| link.is_healthy()).and_then(|link| link.heard());
        heard.is_some_and(|heard| self.now - heard.at < LATE_AFTER)
    }

    /// Returns whether this anchor's reports prove that a peer is alive. An administrator takes a restricted member's report only
    /// as a reason to contact the peer itself.
    pub(super) fn believes(&self, anchor: PeerId) -> bool {
        !anchor.is_restricted() || self.local.peer_id.is_restricted()
    }

    /// Returns an anchor's report on a peer, unless this agent hears the peer itself or accepts only the peer's own messages.
    pub(super) fn hearsay(&self, peer: PeerId) -> Option<&Report> {
        self.anchors.reports.get(&peer).filter(|_| !self.hears(peer) && !self.is_judged_directly(peer))
    }

    /// Returns whether an anchor hears a peer but cannot connect to it, so that this host probably cannot either.
    pub fn is_reported_closed(&self, peer: PeerId) -> bool {
        self.hearsay(peer).is_some_and(|report| !report.sighting.is_dialable)
    }

    /// Chooses this agent's anchors among the healthy peers that it can dial. All members sort the candidates in the same way and
    /// take the first, so that any two of them have a relay in common. The second gives way to one that is clearly nearer.
    pub(super) fn choose_anchors(&mut self) {
        let is_dialable = |peer| self.anchors.reports.get(&peer).map(|report| report.sighting.is_dialable);
        let healthy = self.links.values().filter(|link| link.is_healthy()).map(|link| link.peer());
        let mut best = Vec::from_iter(
            healthy.filter(|peer| self.anchors.can_dial.get(peer).copied().or(is_dialable(*peer)) == Some(true)),
        );
        best.order_by_key(|peer| (peer.is_restricted(), is_dialable(*peer) == Some(false), *peer));
        let is_public_administrator = |peer: &PeerId| !peer.is_restricted() && is_dialable(*peer) != Some(false);
        let near = self.nearer_anchor(&Vec::from_iter(best.iter().copied().filter(is_public_administrator)));
        // While the first anchor is late, the second in the common order is needed too, because it would become the first.
        let first = best.first().and_then(|first| self.anchors.chosen.get(first));
        best.truncate(if near.is_some() && first.is_some_and(|first| self.is_on_time(first)) { 1 } else { ANCHORS });
        best.extend(near);
        self.anchors.near = near;
        self.anchors.chosen.retain(|peer, _| best.contains(peer));
        for peer in best {
            let is_outdated = self.hears(peer);
            self.anchors.chosen.entry(peer).or_insert(Anchor { is_outdated, ..Anchor::default() });
        }
    }

    /// Returns the candidate that should replace the second of `candidates`, if any. Once chosen, it stays while it is nearer at
    /// all, unless yet another is clearly nearer.
    fn nearer_anchor(&self, candidates: &[PeerId]) -> Option<PeerId> {
        let measured = |peer: &PeerId| Some((*self.anchors.distances.get(peer)?, *peer));
        let (second, others) = (measured(candidates.get(1)?)?, &candidates[ANCHORS..]);
        let kept = self.anchors.near.filter(|near| others.contains(near)).and_then(|near| measured(&near));
        let current = kept.filter(|kept| kept.0 < second.0).unwrap_or(second);
        let nearest = others.iter().filter_map(measured).min().filter(|other| is_clearly_shorter(other.0, current.0));
        Some(nearest.unwrap_or(current).1).filter(|near| *near != second.1)
    }

    fn is_on_time(&self, anchor: &Anchor) -> bool {
        self.now - anchor.confirmed_at <= super::HEARTBEAT_INTERVAL * 3 / 2
    }

    /// Returns the latest report on each peer from the anchors' rosters. A restricted anchor's reports are used only if they are
    /// about restricted members, and only while no anchor that is an administrator has a fresh roster.
    fn combine_rosters(&self) -> BTreeMap<PeerId, Option<Report>> {
        let current = || {
            self.anchors
                .chosen
                .iter()
                .filter(|(_, anchor)| anchor.roster.is_some() && self.now - anchor.confirmed_at < LATE_AFTER)
        };
        let has_administrator = current().any(|(id, anchor)| !id.is_restricted() && self.is_on_time(anchor));
        let order = |report: &Report| (report.sighting.facts.starts, report.sighting.has_stopped, report.at);
        let mut combined = BTreeMap::<PeerId, Option<Report>>::new();
        for (&id, anchor) in current().filter(|(id, _)| !id.is_restricted() || !has_administrator) {
            let Some(roster) = &anchor.roster else { continue };
            for (peer, sighting) in roster.peers.iter().filter(|(peer, _)| peer.is_restricted() || !id.is_restricted())
            {
                let digests = *roster.lagging.get(peer).unwrap_or(&roster.digests);
                let mut reports = [
                    combined.remove(peer).flatten(),
                    sighting.clone().map(|sighting| Report { sighting, digests, anchor: id, at: anchor.confirmed_at }),
                ];
                // A peer counts as dialable if any anchor says so. Anchors are chosen by this flag, so the choice would
                // keep changing if the flag followed the latest report.
                let is_dialable = reports.iter().flatten().any(|report| report.sighting.is_dialable);
                reports.iter_mut().flatten().for_each(|report| report.sighting.is_dialable = is_dialable);
                combined.insert(*peer, reports.into_iter().flatten().max_by_key(order));
            }
        }
        combined
    }

    fn read_rosters(&mut self) {
        for (peer, report) in self.combine_rosters() {
            let counts =
                !self.is_judged_directly(peer) && report.as_ref().is_none_or(|report| self.believes(report.anchor));
            // A report that a peer has stopped overrides the peer's own heartbeats, so a restricted anchor's is ignored.
            let report = report.filter(|report| !report.sighting.has_stopped || !report.anchor.is_restricted());
            match report {
                Some(report) if report.sighting.has_stopped => {
                    let has_restarted = self
                        .links
                        .get(&peer)
                        .and_then(|link| link.heard())
                        .is_some_and(|heard| heard.facts.starts > report.sighting.facts.starts);
                    if self.anchors.reports.remove(&peer).is_some() && counts && !has_restarted {
                        self.saw_stop(peer, self.now);
                    }
                }
                Some(report) => {
                    if counts {
                        self.saw(peer, Some(&report.sighting.facts.instance), report.at);
                    }
                    self.anchors.reports.insert(peer, report);
                }
                None if self.anchors.reports.remove(&peer).is_some() && counts => {
                    // An anchor keeps listing a peer for a while after it last heard it, so the peer's last-seen time is moved
                    // back.
                    let lost_at =
                        Mono::from_duration(self.now.since_start().saturating_sub(LATE_AFTER + ANNOUNCE_PAUSE));
                    let at = self.heard_at(peer).unwrap_or_default().max(lost_at);
                    self.links
                        .get_mut(&peer)
                        .into_iter()
                        .filter(|link| link.is_healthy())
                        .for_each(|link| link.saw(at));
                    self.silence_at = Some(self.now);
                    self.contact_soon(peer);
                }
                None => {}
            }
        }
    }

    pub(super) fn expire_reports(&mut self) {
        let has_lapsed = |at: Mono| self.now - at >= LATE_AFTER;
        if self.anchors.reports.values().any(|report| has_lapsed(report.at)) {
            // The other anchor may have a later report.
            self.read_rosters();
            let lapsed =
                Vec::from_iter(self.anchors.reports.extract_if(.., |_, report| self.now - report.at >= LATE_AFTER));
            lapsed.into_iter().for_each(|(peer, _)| self.contact_soon(peer));
        }
    }

    fn contact_soon(&mut self, peer: PeerId) {
        let wait = Duration::from_millis(self.rng.below(LAPSE_SPREAD_MS));
        self.advance_heartbeat(peer, self.now + wait);
    }
}
