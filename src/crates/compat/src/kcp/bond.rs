//! Decides which paths of a session carry data, from the uplinks of both ends and from the acknowledgements on each
//! path. The base path, which handshakes find, stands by while a path between two uplinks works.

use super::{
    UNANSWERED,
    announcement::{Announcement, path_between, slots},
    routes::Routes,
};
use arctic_core::model::{LocalPort, Mono, Path, PathHealth, PathReport, SessionReport, Uplink, UplinkRole};
use arctic_transport::{
    Role,
    budget::Budget,
    congestion::SavedRate,
    multiplexer::{Duty, Figures, Multiplexer, PathId, Violation},
    packet::{KEEPALIVE, KEEPALIVE_MIN},
};
use std::{
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};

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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Health {
    Up,
    /// An acknowledgement has been due since this time.
    Suspect(Mono),
    /// The path has been silent since this time, and carries nothing but challenges.
    Down(Mono),
}

/// The path between one uplink of each end.
struct Pair {
    id: PathId,
    health: Health,
    /// The less preferred role of the two uplinks, or `None` while either of them cannot be used.
    role: Option<UplinkRole>,
    is_metered: bool,
    is_active: bool,
}

impl Pair {
    fn is_down(&self) -> bool {
        matches!(self.health, Health::Down(_))
    }

    fn silent_since(&self) -> Option<Mono> {
        match self.health {
            Health::Up => None,
            Health::Suspect(since) | Health::Down(since) => Some(since),
        }
    }

    /// Returns when the path's health gets worse unless an acknowledgement arrives, and what it is then.
    fn worsens(&self, figures: &Figures) -> Option<(Mono, Health)> {
        match self.health {
            Health::Up => expects_ack(figures).map(|(due_at, overdue_at)| (overdue_at, Health::Suspect(due_at))),
            Health::Suspect(since) => Some((since + UNANSWERED + figures.round_trip, Health::Down(since))),
            Health::Down(_) => None,
        }
    }

    fn keepalive_due(&self, figures: &Figures, multiplexer: &Multiplexer, role: Role) -> Option<Mono> {
        if self.is_down() || !is_quiet(figures) {
            return None;
        }
        if !self.is_active {
            let stagger = if role == Role::Exit { KEEPALIVE_STAGGER } else { Duration::ZERO };
            return Some(figures.last_heard + KEEPALIVE + stagger);
        }
        let idle =
            if multiplexer.streams.count() == 0 { KEEPALIVE } else { figures.last_acked - multiplexer.last_data()? };
        Some(figures.last_acked + (2 * idle).clamp(KEEPALIVE_MIN, KEEPALIVE))
    }
}

/// Returns when the next acknowledgement is due, and when the path is suspect without it.
fn expects_ack(
    &Figures { first_unanswered_at, round_trip, probe_timeout, last_acked, .. }: &Figures,
) -> Option<(Mono, Mono)> {
    let (sent_at, timeout) = (first_unanswered_at?, probe_timeout.min(round_trip + LATE_MAX));
    Some(((sent_at + round_trip).max(last_acked), (sent_at + timeout).max(last_acked + ACK_GAP)))
}

fn is_quiet(figures: &Figures) -> bool {
    figures.first_unanswered_at.is_none() && !figures.is_ping_due
}

/// A multiplexer with the owner of its paths. The methods here replace the multiplexer's methods of the same name.
pub struct Bond {
    multiplexer: Multiplexer,
    role: Role,
    /// Whether the peer's handshake has announced that it supports several paths.
    is_supported: bool,
    own: Announcement,
    peer: Announcement,
    paths: Vec<Pair>,
    is_bonded: bool,
    /// When the set of active paths may change although no packet arrives.
    review_at: Option<Mono>,
}

impl Deref for Bond {
    type Target = Multiplexer;

    fn deref(&self) -> &Multiplexer {
        &self.multiplexer
    }
}

impl DerefMut for Bond {
    fn deref_mut(&mut self) -> &mut Multiplexer {
        &mut self.multiplexer
    }
}

impl Bond {
    pub(super) fn new(
        now: Mono,
        role: Role,
        round_trip: Duration,
        before: Option<SavedRate>,
        budget: Arc<Budget>,
    ) -> Self {
        let (multiplexer, (own, peer)) = (Multiplexer::new(now, role, round_trip, before, budget), Default::default());
        Self { multiplexer, role, is_supported: false, own, peer, paths: vec![], is_bonded: false, review_at: None }
    }

    /// Records that the peer supports several paths. No other peer is told the uplinks.
    pub(super) fn support_multipath(&mut self, now: Mono) {
        if !std::mem::replace(&mut self.is_supported, true) {
            self.announce(now);
        }
    }

    /// Sets this host's uplinks and its kcp port.
    pub(super) fn set_uplinks(&mut self, now: Mono, port: u16, uplinks: &[Uplink]) {
        if self.own.uplinks != uplinks {
            self.own = Announcement { version: self.own.version + 1, port, uplinks: uplinks.to_vec() };
            self.announce(now);
        }
    }

    fn announce(&mut self, now: Mono) {
        if self.is_supported && self.own.version > 0 {
            let mut content = vec![];
            self.own.encode(&mut content);
            self.multiplexer.send_uplinks(content);
        }
        self.pair_uplinks(now);
    }

    pub fn receive(&mut self, now: Mono, id: PathId, number: u64, payload: &[u8]) -> Result<(), Violation> {
        self.multiplexer.receive(now, id, number, payload)?;
        // The packet's other frames have taken effect, so an invalid announcement is only ignored.
        if let Some(content) = self.multiplexer.take_uplinks().filter(|_| self.is_supported)
            && let Ok(announcement) = Announcement::decode(&mut &content[..])
            && announcement.version > self.peer.version
        {
            self.peer = announcement;
            self.pair_uplinks(now);
        }
        if let Some(path) = self.paths.iter_mut().find(|path| path.id == id)
            && let Health::Suspect(since) = path.health
            && self.multiplexer.figures(id).is_some_and(|figures| figures.last_acked > since)
        {
            path.health = Health::Up;
            self.review_paths(now);
        }
        Ok(())
    }

    /// Gives the session a path for each pair of usable uplinks, and takes the others down.
    fn pair_uplinks(&mut self, now: Mono) {
        let Self { own, peer, paths, .. } = self;
        let was_paired: Vec<bool> = paths.iter_mut().map(|path| path.role.take().is_some()).collect();
        let has_pairs = self.is_supported && !(own.uplinks.is_empty() && peer.uplinks.is_empty());
        for (own_slot, own_role, is_own_metered) in own.usable().filter(|_| has_pairs) {
            for (peer_slot, peer_role, is_peer_metered) in peer.usable() {
                let (id, health) = (path_between(self.role, own_slot, peer_slot), Health::Down(now + OPENING_TIME));
                let (role, is_metered) = (Some(own_role.max(peer_role)), is_own_metered || is_peer_metered);
                let new = Pair { id, health, role, is_metered, is_active: false };
                match paths.iter_mut().zip(&was_paired).find(|(path, _)| path.id == id) {
                    Some((path, true)) => *path = Pair { health: path.health, ..new },
                    Some((path, false)) => *path = new,
                    None => paths.push(new),
                }
            }
        }
        for path in paths.iter_mut().filter(|path| path.role.is_none()) {
            path.health = Health::Down(path.silent_since().unwrap_or(now));
            self.multiplexer.close_path(now, path.id);
        }
        self.review_paths(now);
    }

    pub(super) fn role(&self) -> Role {
        self.role
    }

    /// Returns the uplinks of this end and of the peer.
    pub(super) fn announcements(&self) -> (&Announcement, &Announcement) {
        (&self.own, &self.peer)
    }

    /// Returns whether paths between uplinks carry the session's data.
    pub fn is_bonded(&self) -> bool {
        self.is_bonded
    }

    /// Returns whether the preferred uplink of either end is metered.
    pub(super) fn prefers_metered(&self) -> bool {
        self.own.prefers_metered() || self.peer.prefers_metered()
    }

    /// Returns when the base path has to be tested, if the session depends on it.
    pub fn keepalive_due(&self) -> Option<Mono> {
        self.multiplexer.keepalive_due().filter(|_| !self.is_bonded)
    }

    /// Returns since when an acknowledgement is awaited on the base path, if the session depends on it.
    pub fn unanswered_since(&self) -> Option<Mono> {
        self.multiplexer.unanswered_since().filter(|_| !self.is_bonded)
    }

    fn active(&self) -> impl Iterator<Item = &Pair> {
        self.paths.iter().filter(|path| path.is_active)
    }

    pub(super) fn quickest_path(&self) -> Option<PathId> {
        self.active().min_by_key(|path| (path.role, self.figures(path.id).map(|f| f.round_trip))).map(|path| path.id)
    }

    /// Returns whether the path leads between two uplinks that can be used.
    pub(super) fn is_paired(&self, id: PathId) -> bool {
        self.paths.iter().any(|path| path.id == id && path.role.is_some())
    }

    pub(super) fn is_up(&self, id: PathId) -> bool {
        self.paths.iter().any(|path| path.id == id && path.health == Health::Up)
    }

    /// Returns the paths that need a challenge, each with whether flows would gain from it. A path that costs money is
    /// wanted only if no other one works.
    pub(super) fn down_paths(&self) -> impl Iterator<Item = (PathId, bool)> {
        self.paths.iter().filter(|path| path.is_down() && path.role.is_some()).map(|path| {
            let is_free = !path.is_metered && path.role != Some(UplinkRole::Backup);
            (path.id, self.streams.count() > 0 && (is_free || self.active().all(|active| path.role < active.role)))
        })
    }

    /// Starts to use a path on which a challenge has been acknowledged. `is_new` says that it leads between other IP
    /// addresses than before, so that nothing is known about it.
    pub fn open_path(&mut self, now: Mono, id: PathId, round_trip: Duration, is_new: bool) {
        let Some(path) = self.paths.iter_mut().find(|path| path.id == id) else { return };
        if std::mem::replace(&mut path.health, Health::Up) != Health::Up || is_new {
            self.multiplexer.open_path(now, id, round_trip, is_new, None);
            // Every release with several paths also has long parity groups.
            self.multiplexer.set_long_groups(true);
        }
        self.review_paths(now);
    }

    /// Tests the active paths between uplinks, on behalf of traffic that takes the same uplinks outside this session.
    pub(super) fn probe_paths(&mut self) {
        for path in self.paths.iter().filter(|path| path.is_active) {
            if self.multiplexer.figures(path.id).as_ref().is_some_and(is_quiet) {
                self.multiplexer.ping_path(path.id);
            }
        }
    }

    pub fn handle_timeout(&mut self, now: Mono) {
        if self.base_overdue_at().is_some_and(|at| at <= now) {
            // The base path stands by, so it gives its packets up instead of repeating them.
            let round_trip = self.round_trip();
            self.multiplexer.open_path(now, PathId::BASE, round_trip, false, None);
        }
        let multiplexer = &mut self.multiplexer;
        for path in &mut self.paths {
            let Some(figures) = multiplexer.figures(path.id) else { continue };
            let worse = path.worsens(&figures).filter(|(at, _)| *at <= now).map(|(_, health)| health);
            path.health = worse.unwrap_or(path.health);
            if matches!(worse, Some(Health::Down(_))) {
                multiplexer.close_path(now, path.id);
            } else if worse.is_some()
                || path.keepalive_due(&figures, multiplexer, self.role).is_some_and(|at| at <= now)
            {
                multiplexer.ping_path(path.id);
            }
        }
        self.review_paths(now);
        self.multiplexer.handle_timeout(now);
    }

    fn base_overdue_at(&self) -> Option<Mono> {
        expects_ack(&self.is_bonded.then(|| self.figures(PathId::BASE))??).map(|(_, overdue_at)| overdue_at)
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        let of_paths = self.paths.iter().filter_map(|path| {
            let figures = self.figures(path.id)?;
            Some([path.worsens(&figures).map(|(at, _)| at), path.keepalive_due(&figures, self, self.role)])
        });
        let own = of_paths.flatten().chain([self.review_at, self.base_overdue_at()]).filter(|_| !self.is_closed());
        own.chain([self.multiplexer.poll_timeout()]).flatten().min()
    }

    /// Chooses the active paths.
    fn review_paths(&mut self, now: Mono) {
        let (mut review_at, is_metered) = (None, self.prefers_metered());
        let mut is_ahead = |at: Mono| {
            review_at = review_at.into_iter().chain((now < at).then_some(at)).min();
            now < at
        };
        let Self { paths, multiplexer, .. } = self;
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
        let overflows =
            role == Some(UplinkRole::Primary) && multiplexer.wants_overflow_until().is_some_and(&mut is_ahead);
        let is_wanted = |path: &Pair| {
            !path.is_down() && (path.role == role || (overflows && path.role == Some(UplinkRole::Overflow)))
        };
        // With nothing better to turn to, suspect paths go on as a single path would.
        let has_working = paths.iter().any(|path| is_wanted(path) && path.health == Health::Up);
        for path in &mut *paths {
            path.is_active = is_wanted(path) && (path.health == Health::Up || !has_working);
        }
        for &Pair { id, health, role, is_metered, is_active } in &*paths {
            let (rank, is_suspect) = (role.map_or(u8::MAX, |role| role as u8), health != Health::Up);
            multiplexer
                .set_duty(id, Duty { rank, is_metered, takes_streams: is_active, is_suspect, ..Duty::default() });
        }
        let needs_base = !paths.iter().any(|path| path.is_active);
        multiplexer.set_duty(PathId::BASE, Duty { is_metered, takes_streams: needs_base, ..Duty::default() });
        if std::mem::replace(&mut self.is_bonded, !needs_base) && needs_base {
            multiplexer.ping();
        }
        self.review_at = review_at;
    }

    pub(super) fn measures_uplinks(&self) -> bool {
        self.is_supported && !self.own.uplinks.is_empty()
    }

    /// Adds the figures of this host's uplinks to `report`, and the paths that are not silent.
    pub(super) fn report(&self, now: Mono, routes: &Routes, report: &mut SessionReport) {
        for path in self.paths.iter().filter(|path| path.role.is_some()) {
            let Some((slot, _)) = slots(path.id, self.role) else { continue };
            let uplink = &mut report.uplinks[usize::from(slot)];
            let is_silent = path.silent_since().is_some_and(|since| now - since >= SILENT_AFTER);
            uplink.silent += u32::from(is_silent);
            uplink.is_active |= path.is_active;
            let Some(Figures { round_trip, min_round_trip, counts, mtu, .. }) = self.figures(path.id) else { continue };
            uplink.packets_observed += counts.settled;
            uplink.packets_lost += counts.lost;
            let Some(route) = routes.current(path.id).filter(|_| !is_silent && !path.is_down()) else { continue };
            uplink.working += 1;
            uplink.round_trip = uplink.round_trip.into_iter().chain([round_trip]).min();
            uplink.min_round_trip = uplink.min_round_trip.into_iter().chain([min_round_trip]).min();
            let (local, remote) = (route.local.map(|local| local.ip()), route.remote);
            report.paths.push(PathReport {
                path: Path::Udp { uplink: None, local, port: LocalPort::Main, remote },
                slot: Some(slot),
                health: PathHealth::Up,
                degradation: None,
                is_active: path.is_active,
                is_metered: path.is_metered,
                round_trip,
                min_round_trip,
                mtu,
            });
        }
        report.is_bonded = true;
        // A backup is not preferred just because it has opened first.
        if !report.paths.iter().any(|path| path.is_active) {
            report.paths.clear();
        }
        let uplink = |path: &PathReport| self.own.uplink(path.slot?);
        report
            .paths
            .sort_by_key(|path| uplink(path).map(|uplink| (uplink.role, uplink.is_metered, !uplink.is_preferred)));
    }
}
