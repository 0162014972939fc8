//! Decides with which peers this agent stays in contact while they exchange no traffic (docs/internals/gossip.md).

use super::{Gossip, HEARTBEAT_INTERVAL, SILENCE_LIMIT};
use arctic_core::{
    model::{CollectMap, Mono, OrderBy, PeerId, is_too_old},
    wire::{
        gossip::{Digest, Registry},
        record::{Record, kind},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// With up to this many peers, the agent stays in contact with all of them, because anchors would save nothing.
const FEW_PEERS: usize = 3;
const MEETING_FACTOR: u32 = 6;
/// From this many peers on, a cluster counts as a fleet, in which joins are paced and their records are sent in batches.
const PACED_JOINS_MIN_PEERS: usize = 12;
const BATCH_TIME_PER_PEER: Duration = Duration::from_millis(100);
/// The limit on the targets of automatic services to which this agent stays connected, so that a failover is fast.
const STANDBYS_MAX: usize = 4;
/// The number of silent peers that an agent keeps dialling while none of its anchors is an administrator.
const SOUGHT_MAX: usize = 3;
/// The shortest pause between two requests to silent peers, which applies while there is no anchor.
const CONTACT_PAUSE_MIN: Duration = Duration::from_secs(2);
/// While there is no anchor, up to this many silent peers are contacted at once if none of them has been tried before.
const FIRST_CONTACTS: usize = 16;
/// How often this host retries a peer that it failed to dial, if an anchor reports that the peer accepts connections.
const DOUBT_INTERVAL: Duration = Duration::from_secs(600);

/// How this agent keeps track of a trusted peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Contact {
    /// The peer is an anchor, or may become one once it responds.
    Anchor,
    /// The agent stays connected to the peer for another reason.
    Kept,
    /// The agent does not keep the connection open, but has recently heard from the peer itself, for example from a follower.
    Heard,
    /// An anchor reports that the peer is alive, and whether it is closed to connections.
    Reported {
        is_closed: bool,
    },
    /// Nobody has heard the peer lately, but it is too early to call it dead.
    #[default]
    Unknown,
    Silent,
}

impl Contact {
    pub fn is_kept(self) -> bool {
        matches!(self, Self::Anchor | Self::Kept)
    }

    pub fn is_direct(self) -> bool {
        self.is_kept() || self == Self::Heard
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Contacts {
    /// When `review_contacts` was first called. Until then, every peer gets heartbeats.
    pub since: Option<Mono>,
    all: BTreeMap<PeerId, Contact>,
    /// The number of peers, including those that still await their handshake.
    size: usize,
    /// The digests of the `peers` and `services` registries when the next four fields were computed, to detect changed records.
    read_at: [Option<Digest>; 2],
    /// The peers whose release is refused. An anchor's report does not make them healthy.
    too_old: BTreeSet<PeerId>,
    /// The peers at the other end of this agent's services, not counting automatic services.
    partners: BTreeSet<PeerId>,
    standbys: BTreeSet<PeerId>,
    vouched: BTreeSet<PeerId>,
    contacted_at: BTreeMap<PeerId, Mono>,
    next_contact: Mono,
    /// When the last handshake succeeded.
    pub met_at: Option<Mono>,
}

/// Returns the primary target and the fallback targets in a service's record.
pub(super) fn targets_of(service: &Record) -> impl Iterator<Item = PeerId> {
    let fallbacks = service.body["fallback_peer_ids"].as_array().into_iter().flatten();
    [&service.body["target_peer_id"]].into_iter().chain(fallbacks).filter_map(|id| id.as_str()?.parse().ok())
}

impl Gossip {
    /// Updates the anchors, and returns how this agent keeps track of each peer. The driver must call this after each input and
    /// once a second. `can_dial` says, for each peer that this host has dialled, whether it could connect.
    pub fn review_contacts(&mut self, can_dial: BTreeMap<PeerId, bool>, now: Mono) -> &BTreeMap<PeerId, Contact> {
        (self.now, self.anchors.can_dial) = (now, can_dial);
        let is_first = self.contacts.since.is_none();
        if is_first {
            (self.contacts.since, self.contacts.next_contact) = (Some(now), now + CONTACT_PAUSE_MIN);
        }
        self.read_ties();
        self.contacts.size =
            self.links.len() + self.contacts.vouched.iter().filter(|peer| !self.is_known(**peer)).count();
        self.expire_reports();
        self.choose_anchors();
        let sought = self.sought();
        let all = self.links.keys().copied().map(|peer| (peer, self.contact(peer, &sought))).collect_map();
        let was_kept = |peer| self.contacts.all.get(peer).is_some_and(|contact: &Contact| contact.is_kept());
        let is_due = |(peer, contact): &(_, &Contact)| contact.is_kept() && !was_kept(*peer) && !self.hears(**peer);
        let new = Vec::from_iter(all.iter().filter(is_due).map(|(peer, _)| *peer));
        self.contacts.all = all;
        if !is_first || self.relies_on_anchors() {
            new.into_iter().for_each(|peer| self.advance_heartbeat(peer, now));
        }
        self.contact_silent_peers();
        self.announce_roster();
        self.drive(now);
        &self.contacts.all
    }

    /// Returns whether the cluster is so large that this agent leaves most peers to its anchors.
    pub(crate) fn relies_on_anchors(&self) -> bool {
        self.contacts.since.is_some() && self.contacts.size > FEW_PEERS
    }

    /// Returns the number of peers if there are so many that their joins must be paced.
    pub(crate) fn fleet_size(&self) -> Option<u32> {
        (self.relies_on_anchors() && self.contacts.size >= PACED_JOINS_MIN_PEERS).then_some(self.contacts.size as u32)
    }

    /// Returns how long the records caused by joins are collected before they are sent as one batch. The time grows with the
    /// cluster, because so does the work that each batch causes.
    pub fn batch_time(&self) -> Duration {
        let usual = (BATCH_TIME_PER_PEER * self.fleet_size().unwrap_or(0)).min(HEARTBEAT_INTERVAL);
        if self.is_meeting_peers() { MEETING_FACTOR * usual } else { usual }
    }

    /// Returns whether this agent is working through a backlog of handshakes.
    pub(super) fn is_meeting_peers(&self) -> bool {
        let backlog = || {
            self.anchors
                .reports
                .keys()
                .filter(|peer| self.contacts.vouched.contains(peer) && !self.is_known(**peer))
                .count()
        };
        self.fleet_size().is_some()
            && self.contacts.met_at.is_some_and(|at| self.now - at < SILENCE_LIMIT)
            && backlog() > 1
    }

    /// Returns whether only the peer's own messages show that it is alive.
    pub(super) fn is_judged_directly(&self, peer: PeerId) -> bool {
        !self.relies_on_anchors()
            || self.is_doubted(peer)
            || self.contacts.too_old.contains(&peer)
            || self.contacts.partners.contains(&peer)
    }

    fn is_doubted(&self, peer: PeerId) -> bool {
        self.anchors.reports.get(&peer).is_some_and(|report| !self.believes(report.anchor))
    }

    /// Returns whether this agent sends regular heartbeats and pushes changed records directly to this peer.
    pub fn keeps_in_touch(&self, peer: PeerId) -> bool {
        let is_healthy = self.links.get(&peer).is_some_and(|link| link.is_healthy());
        let is_left_to_anchors = self.anchors.reports.contains_key(&peer) && !self.roster.followers.contains(&peer);
        self.contacts.since.is_none()
            || self.contacts.all.get(&peer).is_some_and(|contact| contact.is_kept())
            || (is_healthy && !is_left_to_anchors)
    }

    fn contact(&self, peer: PeerId, sought: &[PeerId]) -> Contact {
        let (Some(link), Contacts { since, partners, standbys, .. }) = (self.links.get(&peer), &self.contacts) else {
            return Contact::Unknown;
        };
        let report = self.anchors.reports.get(&peer).filter(|_| !link.has_stopped() || !self.relies_on_anchors());
        // A peer counts as recently seen even if it has announced a stop, because it is often only restarting.
        let is_recent = link.last_seen().or(*since).is_some_and(|at| self.now - at < SILENCE_LIMIT);
        let is_anchor = self.anchors.chosen.contains_key(&peer) || sought.contains(&peer);
        let is_always_kept = is_anchor || partners.contains(&peer);
        let is_kept_while_alive = !self.relies_on_anchors() || standbys.contains(&peer) || self.is_doubted(peer);
        match report {
            _ if is_anchor && self.relies_on_anchors() => Contact::Anchor,
            _ if is_always_kept || (is_kept_while_alive && (is_recent || report.is_some())) => Contact::Kept,
            _ if self.hears(peer) => Contact::Heard,
            Some(report) => Contact::Reported { is_closed: !report.sighting.is_dialable },
            None if is_recent && !link.has_stopped() => Contact::Unknown,
            None => Contact::Silent,
        }
    }

    /// Returns the silent peers to keep dialling as possible anchors. This host has to dial them, because they may be unable to
    /// connect to it when they come back.
    fn sought(&self) -> Vec<PeerId> {
        if self.anchors.chosen.keys().any(|anchor| !anchor.is_restricted()) {
            return vec![];
        }
        let can_dial = |peer: &PeerId| self.anchors.can_dial.get(peer).copied();
        let silent = self.links.values().filter(|link| !link.is_healthy()).map(|link| link.peer());
        let mut sought = Vec::from_iter(silent.filter(|peer| can_dial(peer).unwrap_or(!peer.is_restricted())));
        sought.order_by_key(|peer| (peer.is_restricted(), can_dial(peer).is_none(), *peer));
        sought.truncate(SOUGHT_MAX);
        sought
    }

    /// Contacts the silent peers in turn, so that a partition heals at a cost that does not grow with their number.
    fn contact_silent_peers(&mut self) {
        let (Contacts { all, contacted_at, next_contact, .. }, now) = (&mut self.contacts, self.now);
        if now < *next_contact {
            return;
        }
        contacted_at.retain(|peer, _| all.contains_key(peer));
        let is_due = |(peer, contact): &(&PeerId, &Contact)| match contact {
            Contact::Unknown | Contact::Silent => self.links.get(peer).is_some_and(|link| !link.is_healthy()),
            Contact::Reported { is_closed: false } => {
                self.anchors.can_dial.get(peer) == Some(&false)
                    && contacted_at.get(peer).is_none_or(|at| now - *at >= DOUBT_INTERVAL)
            }
            _ => false,
        };
        let mut due = Vec::from_iter(all.iter().filter(is_due).map(|(peer, _)| *peer));
        due.order_by_key(|peer| (contacted_at.get(peer).copied(), peer.is_restricted()));
        let (pause, count) = match self.anchors.chosen.is_empty() {
            true => (
                HEARTBEAT_INTERVAL / due.len().max(1) as u32,
                due.iter().filter(|peer| !contacted_at.contains_key(peer)).count(),
            ),
            false => (HEARTBEAT_INTERVAL, 1),
        };
        due.truncate(count.clamp(1, FIRST_CONTACTS));
        *next_contact = now + pause.max(CONTACT_PAUSE_MIN);
        contacted_at.extend(due.iter().map(|peer| (*peer, now)));
        due.into_iter().for_each(|peer| self.schedule_heartbeat_now(peer, now));
    }

    /// Reads from the records which peers need special treatment: refused releases, peers with vouchers, and the ends of services.
    fn read_ties(&mut self) {
        let (contacts, digests, own) = (&mut self.contacts, self.index.digests(), self.local.peer_id);
        let live = |kind| {
            let records = self.index.of_registry(Registry::of(kind)).map(|entry| &entry.record);
            records.filter(move |record| record.key.kind == kind && !record.deleted)
        };
        if contacts.read_at[0].replace(digests.peers) != Some(digests.peers) {
            let too_old = live(kind::PEER).filter(|record| record.body["version"].as_str().is_some_and(is_too_old));
            contacts.vouched = live(kind::VOUCHER).filter_map(|record| record.key.id.parse().ok()).collect();
            contacts.too_old = too_old.map(|record| record.key.owner).collect();
        }
        if contacts.read_at[1].replace(digests.services) != Some(digests.services) {
            let (mut partners, mut standbys) = (BTreeSet::new(), BTreeSet::new());
            let entries = self.index.of_registry(Registry::of(kind::SERVICE));
            // Another host's automatic service is no reason for this host to stay connected to it.
            let records = entries.filter(|e| !e.is_automatic || e.record.key.owner == own).map(|e| &e.record);
            for service in records.filter(|record| record.key.kind == kind::SERVICE && !record.deleted) {
                match (service.key.owner == own, service.body["automatic"] == true) {
                    (true, false) => partners.extend(targets_of(service)),
                    (true, true) if targets_of(service).count() > 1 => {
                        standbys.extend(targets_of(service).map(|peer| (peer.is_restricted(), peer)));
                    }
                    (false, false) if targets_of(service).any(|peer| peer == own) => {
                        _ = partners.insert(service.key.owner)
                    }
                    _ => {}
                }
            }
            (contacts.partners, contacts.standbys) =
                (partners, standbys.iter().take(STANDBYS_MAX).map(|(_, peer)| *peer).collect());
        }
    }
}
