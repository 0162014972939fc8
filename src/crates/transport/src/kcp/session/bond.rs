//! Decides which paths of a session carry data, from the uplinks of both ends and from the acknowledgements on each
//! path (docs/internals/uplinks.md). The base path stands by while a path between two uplinks works.

use super::{
    Session,
    path_state::{Health, Path},
};
use crate::{
    Role,
    kcp::{
        KEEPALIVE, UNANSWERED,
        announcement::{Announcement, PathId},
        congestion::CongestionController,
        frame::{Frame, StreamId},
        loss::{SentFrame, SentFrames},
        mtu::MtuDiscovery,
    },
};
use arctic_core::model::{Mono, UPLINKS_MAX, Uplink, UplinkPaths, UplinkRole};
use std::{collections::BTreeSet, time::Duration};

/// A path is suspect once an acknowledgement is this late, even if its probe timeout is longer.
const LATE_MAX: Duration = Duration::from_millis(100);
/// A path is not suspect within this time of an acknowledgement, which allows for a radio's bursts.
const ACK_GAP: Duration = Duration::from_millis(50);
/// How long an acknowledgement must be overdue before a path of a less preferred role takes over. Starlink pauses for up
/// to 135 ms every 15 seconds.
const TAKE_OVER_AFTER: Duration = Duration::from_millis(140);
/// How long an acknowledgement must be overdue before the path is reported as silent.
const SILENT_AFTER: Duration = Duration::from_millis(300);
/// How long all other paths must be silent before the base path is used again.
const BASE_AFTER: Duration = Duration::from_secs(1);
/// The time for which a new path does not count as silent, so that a backup path does not carry data just because it
/// has opened first.
const OPENING_TIME: Duration = Duration::from_secs(2);
/// How much later than the source peer the target peer sends a keepalive on a standby path, so that only one does.
const KEEPALIVE_STAGGER: Duration = Duration::from_secs(2);
/// The space that a packet must have left for an UPLINKS frame or for the other frames of this module.
const FRAME_MAX_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct Bond {
    /// Whether the peer's handshake has announced that it supports several paths.
    pub is_supported: bool,
    pub own: Announcement,
    pub peer: Announcement,
    pub announcement_due: bool,
    /// The paths that have become suspect with data in flight, and of which the peer has yet to be told.
    suspects_due: BTreeSet<PathId>,
    /// The streams of which a duplicate has arrived, so that the peer should be told how much has been received.
    pub received_due: BTreeSet<StreamId>,
    /// When the set of active paths may change although no packet arrives.
    review_at: Option<Mono>,
}

impl Bond {
    pub fn has_frames(&self) -> bool {
        self.announcement_due || !self.suspects_due.is_empty() || !self.received_due.is_empty()
    }
}

impl Path {
    /// Returns when the next acknowledgement is due, and when the path is suspect without it.
    fn expects_ack(&self) -> Option<(Mono, Mono)> {
        let (sent_at, rtt) = (self.sent_packets.first_unanswered_at()?, self.round_trip());
        let timeout = self.congestion.rtt.probe_timeout().min(rtt + LATE_MAX);
        Some(((sent_at + rtt).max(self.last_acked), (sent_at + timeout).max(self.last_acked + ACK_GAP)))
    }

    /// Returns when the path's health gets worse unless an acknowledgement arrives.
    fn worsens_at(&self) -> Option<Mono> {
        match self.health {
            Health::Up if self.id == PathId::BASE && self.is_active => None,
            Health::Up => self.expects_ack().map(|(_, overdue_at)| overdue_at),
            Health::Suspect(since) => Some(since + UNANSWERED + self.round_trip()),
            Health::Down(_) => None,
        }
    }

    fn silent_since(&self) -> Option<Mono> {
        match self.health {
            Health::Up => None,
            Health::Suspect(since) | Health::Down(since) => Some(since),
        }
    }
}

impl Session {
    /// Records that the peer supports several paths. No frame of this module is sent to any other peer.
    pub fn support_multipath(&mut self, now: Mono) {
        if !std::mem::replace(&mut self.bond.is_supported, true) {
            self.bond.announcement_due = self.bond.own.version > 0;
            self.pair_uplinks(now);
        }
    }

    /// Sets this host's uplinks and its kcp port.
    pub fn set_uplinks(&mut self, now: Mono, port: u16, uplinks: &[Uplink]) {
        if self.bond.own.uplinks != uplinks {
            self.bond.own = Announcement { version: self.bond.own.version + 1, port, uplinks: uplinks.to_vec() };
            self.bond.announcement_due = self.bond.is_supported;
            self.pair_uplinks(now);
        }
    }

    pub(super) fn on_announcement(&mut self, now: Mono, announcement: &Announcement) {
        if self.bond.is_supported && announcement.version > self.bond.peer.version {
            self.bond.peer = announcement.clone();
            self.pair_uplinks(now);
        }
    }

    /// Gives the session a path for each pair of usable uplinks, and takes the others down.
    fn pair_uplinks(&mut self, now: Mono) {
        let Bond { own, peer, is_supported, .. } = &self.bond;
        let paths = &mut self.path.all;
        paths[0].is_metered = own.prefers_metered() || peer.prefers_metered();
        let was_paired: Vec<bool> = paths.iter_mut().map(|path| path.role.take().is_some()).collect();
        let is_bonded = *is_supported && !(own.uplinks.is_empty() && peer.uplinks.is_empty());
        for (own_slot, own_role, is_own_metered) in own.usable().filter(|_| is_bonded) {
            for (peer_slot, peer_role, is_peer_metered) in peer.usable() {
                let id = PathId::between(self.role, own_slot, peer_slot);
                let index = paths.iter().position(|path| path.id == id).unwrap_or(paths.len());
                if index == paths.len() {
                    let mut path = Path::new(now, id, paths[0].round_trip(), None);
                    path.encoder.copy_settings(&paths[0].encoder);
                    paths.push(path);
                }
                let path = &mut paths[index];
                (path.role, path.is_metered) = (Some(own_role.max(peer_role)), is_own_metered || is_peer_metered);
                if was_paired.get(index) != Some(&true) {
                    path.health = Health::Down(now + OPENING_TIME);
                }
            }
        }
        for index in 1..self.path.all.len() {
            if self.path.all[index].role.is_none() {
                self.on_path(index, |session| session.take_down(now));
            }
        }
        self.review_paths(now);
    }

    /// Returns the uplinks of this end and of the peer.
    pub(in crate::kcp) fn announcements(&self) -> (&Announcement, &Announcement) {
        (&self.bond.own, &self.bond.peer)
    }

    /// Returns whether paths between uplinks carry the session's data.
    pub fn is_bonded(&self) -> bool {
        !self.path.all[0].is_active
    }

    /// Returns whether the preferred uplink of either end is metered.
    pub fn prefers_metered(&self) -> bool {
        self.path.all[0].is_metered
    }

    pub(in crate::kcp) fn quickest_path(&self) -> PathId {
        self.path.quickest().id
    }

    /// Returns whether the path leads between two uplinks that can be used.
    pub(in crate::kcp) fn is_paired(&self, id: PathId) -> bool {
        self.path.get(id).is_some_and(|path| path.role.is_some())
    }

    pub(in crate::kcp) fn is_up(&self, id: PathId) -> bool {
        self.path.get(id).is_some_and(|path| path.health == Health::Up)
    }

    /// Returns the paths that need a challenge, each with whether flows would gain from it. A path that costs money is
    /// wanted only if no other one works.
    pub(in crate::kcp) fn down_paths(&self) -> impl Iterator<Item = (PathId, bool)> {
        self.path.all[1..].iter().filter(|path| path.is_down() && path.role.is_some()).map(|path| {
            let is_better = path.role < self.path.quickest().role;
            let is_free = !path.is_metered && path.role != Some(UplinkRole::Backup);
            (path.id, !self.streams.is_empty() && (is_free || is_better || !self.is_bonded()))
        })
    }

    /// Starts to use a path on which a challenge has been acknowledged. `is_new` says that it leads between other IP
    /// addresses than before, so that nothing is known about it.
    pub(in crate::kcp) fn open_path(&mut self, now: Mono, id: PathId, round_trip: Duration, is_new: bool) {
        let Some(index) = self.path.index_of(id) else { return };
        self.on_path(index, |session| {
            if is_new {
                session.abandon_flight();
                session.path.congestion = CongestionController::new(now, round_trip, None);
                session.path.mtu = MtuDiscovery::new(now);
                session.sharing.forget(id);
            } else if session.path.is_down() {
                session.on_outage_end(now, round_trip);
            }
            session.on_path_validated(now);
            session.path.health = Health::Up;
        });
        self.learned_window = self.learned_window.max(super::assumed_window(round_trip));
        self.review_paths(now);
    }

    fn take_down(&mut self, now: Mono) {
        self.abandon_flight();
        self.path.health = Health::Down(self.path.silent_since().unwrap_or(now));
        (self.path.unanswered_since, self.path.ping_due, self.path.probes) = (None, false, 0);
    }

    /// Tests the active paths between uplinks, on behalf of traffic that takes the same uplinks outside this session.
    pub fn probe_paths(&mut self) {
        let is_quiet = |path: &&mut Path| path.is_active && path.unanswered_since.is_none();
        self.path.all[1..].iter_mut().filter(is_quiet).for_each(Path::ping);
    }

    /// Handles the peer's report that a path is silent, which saves this end from finding that out with its own data.
    pub(super) fn on_suspect_frame(&mut self, now: Mono, id: PathId) {
        let Some(path) = self.path.all[1..].iter_mut().find(|path| path.id == id) else { return };
        if path.health == Health::Up && now - path.last_heard >= ACK_GAP {
            path.health = Health::Suspect(path.last_heard.max(earlier(now, TAKE_OVER_AFTER)));
            path.ping();
            self.review_paths(now);
        }
    }

    /// Runs the selected path's timers for its health and its keepalives.
    pub(super) fn watch_path(&mut self, now: Mono) {
        if self.path_keepalive_due(&self.path).is_some_and(|due| due <= now) {
            self.path.ping();
        }
        if self.path.worsens_at().is_none_or(|at| now < at) {
            return;
        }
        match self.path.expects_ack() {
            _ if self.path.id == PathId::BASE => {
                self.abandon_flight();
                self.path.unanswered_since = None;
            }
            Some((due_at, _)) if self.path.health == Health::Up => {
                self.path.health = Health::Suspect(due_at);
                self.path.ping();
                if self.path.sent_packets.oldest().is_some() {
                    self.bond.suspects_due.insert(self.path.id);
                }
            }
            _ => self.take_down(now),
        }
    }

    fn path_keepalive_due(&self, path: &Path) -> Option<Mono> {
        if path.id == PathId::BASE || path.is_down() || path.unanswered_since.is_some() || path.ping_due {
            return None;
        }
        let stagger = if self.role == Role::Exit { KEEPALIVE_STAGGER } else { Duration::ZERO };
        Some(if path.is_active { self.keepalive_after(path) } else { path.last_heard + KEEPALIVE + stagger })
    }

    pub(super) fn bond_timeout(&self) -> Option<Mono> {
        let of_paths = self.path.all.iter().flat_map(|path| [path.worsens_at(), self.path_keepalive_due(path)]);
        of_paths.chain([self.bond.review_at]).flatten().min()
    }

    /// Chooses the active paths.
    pub(super) fn review_paths(&mut self, now: Mono) {
        let mut review_at = None;
        let mut is_ahead = |at: Mono| {
            review_at = review_at.into_iter().chain((now < at).then_some(at)).min();
            now < at
        };
        let (base, paths) = self.path.all.split_first_mut().expect("the base path is never removed");
        // A role is in use while one of its paths responds, or has not been silent for long.
        let mut role_in_use = |patience: Duration, needs_open: bool| {
            let paths = paths.iter().filter(|path| !(needs_open && path.is_down()));
            paths
                .filter(|p| p.silent_since().is_none_or(|since| is_ahead(since + patience)))
                .filter_map(|p| p.role)
                .min()
        };
        let patient = role_in_use(BASE_AFTER, true);
        let role = role_in_use(TAKE_OVER_AFTER, false).or(patient);
        let overflows = role == Some(UplinkRole::Primary) && self.scheduler.overflow_until.is_some_and(&mut is_ahead);
        let is_wanted = |path: &Path| {
            !path.is_down() && (path.role == role || (overflows && path.role == Some(UplinkRole::Overflow)))
        };
        // With nothing better to turn to, suspect paths go on as a single path would.
        let has_working = paths.iter().any(|path| is_wanted(path) && path.health == Health::Up);
        for path in &mut *paths {
            path.is_active = is_wanted(path) && (path.health == Health::Up || !has_working);
        }
        let needs_base = !paths.iter().any(|path| path.is_active);
        if !std::mem::replace(&mut base.is_active, needs_base) && needs_base {
            base.ping();
        }
        self.bond.review_at = review_at;
        self.update_leads();
    }

    pub(super) fn put_bond_frames(&mut self, frames: &mut SentFrames, out: &mut Vec<u8>) {
        while out.len() + FRAME_MAX_BYTES <= self.path.mtu.source_max() {
            if std::mem::take(&mut self.bond.announcement_due) {
                Frame::Uplinks(self.bond.own.clone()).encode(out);
                frames.push(SentFrame::Uplinks);
            } else if let Some(path) = self.bond.suspects_due.pop_first() {
                if !self.is_up(path) && path != self.path.id {
                    Frame::Suspect { path }.encode(out);
                }
            } else if let Some(stream) = self.bond.received_due.pop_first() {
                if let Some(known) = self.streams.get(&stream) {
                    Frame::Received { stream, offset: known.receiving.received() }.encode(out);
                }
            } else {
                return;
            }
        }
    }

    /// Adds what the session's paths have measured to the figures of this host's uplinks, by slot.
    pub fn measure_uplinks(&self, now: Mono, uplinks: &mut [UplinkPaths; UPLINKS_MAX]) {
        for path in self.path.all.iter().filter(|path| path.role.is_some()) {
            let Some((slot, _)) = path.id.slots(self.role) else { continue };
            let (figures, counts) = (&mut uplinks[usize::from(slot)], path.packet_counts());
            if path.silent_since().is_some_and(|since| now - since >= SILENT_AFTER) {
                figures.silent += 1;
            } else if !path.is_down() {
                figures.working += 1;
                figures.round_trip = figures.round_trip.into_iter().chain([path.round_trip()]).min();
                figures.min_round_trip = figures.min_round_trip.into_iter().chain([path.congestion.rtt.min()]).min();
            }
            figures.is_active |= path.is_active;
            figures.packets_observed += counts.settled;
            figures.packets_lost += counts.lost;
        }
    }
}

fn earlier(now: Mono, by: Duration) -> Mono {
    Mono::from_duration(now.since_start().saturating_sub(by))
}
