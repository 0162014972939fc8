//! Decides which candidates are challenged while a path is missing. Each uplink has its own schedule, and so have the
//! relays and TCP.

use super::{
    Alarm, Context, KEEPALIVE, Paths, RELAYED, RETRY, SLOTS, TCP,
    health::Validated,
    validation::{Purpose, has_restricted_relay},
};
use crate::{
    multiplexer::PathId,
    session::{Event, Note, message::UNNAMED},
};
use arctic_core::model::{Degradation, LocalPort, Mono, Path, PeerId, UplinkRole};
use arctic_core::routing::is_private_or_link_local;
use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// The pause between two rounds of challenges is half the search's age, up to a limit. This is the limit while traffic is
/// waiting for the missing path or would benefit from it.
const URGENT_PAUSE: Duration = Duration::from_secs(1);
/// While a transfer has no path, the paths that have gone down within `RESUME_WITHIN` are also challenged between the
/// rounds, at this interval.
const RESUME_PAUSE: Duration = Duration::from_millis(100);
const RESUME_WITHIN: Duration = Duration::from_secs(10);
/// The longest pause between rounds while no path works but no traffic waits. It also applies while traffic would benefit
/// from a path that has not been found within `HOPELESS_AFTER`.
const PATIENT_PAUSE: Duration = Duration::from_secs(5);
/// From this age on, a search for a path that has never worked slows down further.
const HOPELESS_AFTER: Duration = Duration::from_secs(300);
const HOPELESS_PAUSE: Duration = Duration::from_secs(120);
/// How long a silent peer is searched for while nothing waits for it, unless its session is always wanted.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);
/// How long a search runs before it also tries a TCP connection, and before it also sends from a spare port.
const TCP_AFTER: Duration = Duration::from_secs(1);
const SPARE_AFTER: Duration = Duration::from_secs(2);
/// How long a TCP connection may take to show a response before another is dialled.
const REDIAL_AFTER: Duration = Duration::from_secs(5);
/// The most addresses that one round tries through one uplink. The rounds take turns among any further ones.
const ROUND_MAX: usize = 6;

#[derive(Clone, Copy)]
struct Schedule {
    since: Mono,
    /// The time from which the pauses grow.
    eager_since: Mono,
    last_round: Option<Mono>,
    rounds: usize,
}

#[derive(Default)]
pub(super) struct Search {
    by_slot: [Option<Schedule>; SLOTS as usize],
    better: Option<Schedule>,
    relays: Option<Schedule>,
    tcp: Option<Schedule>,
    /// The TCP connection that is being tried, and since when.
    connection: Option<(u64, Mono)>,
    keep_relays_at: Mono,
    resume_at: Mono,
    has_news: bool,
}

impl Search {
    pub(crate) fn repeat_now(&mut self) {
        self.by_slot.iter_mut().chain([&mut self.relays]).flatten().for_each(|schedule| schedule.last_round = None);
    }

    /// Returns since when a path through a slot has been missing.
    pub(crate) fn since(&self, slot: u8) -> Option<Mono> {
        self.by_slot.get(usize::from(slot))?.map(|schedule| schedule.since)
    }
}

/// Starts a round of challenges and returns its schedule if one is due. `delay` precedes the first round, and `longest` limits
/// the pause between rounds. If `longest` is `None`, no path is missing and the schedule is cleared.
fn start_round(
    schedule: &mut Option<Schedule>,
    alarm: &mut Alarm,
    delay: Duration,
    longest: Option<Duration>,
) -> Option<Schedule> {
    let now = alarm.now;
    *schedule =
        longest.map(|_| schedule.unwrap_or(Schedule { since: now, eager_since: now, last_round: None, rounds: 0 }));
    let (schedule, longest) = schedule.as_mut().zip(longest)?;
    let after = |round: Mono| round + ((round - schedule.eager_since) / 2).clamp(RETRY, longest);
    if !alarm.is_due(schedule.last_round.map_or(schedule.since + delay, after)) {
        return None;
    }
    alarm.is_due(after(now));
    schedule.last_round = Some(now);
    schedule.rounds += 1;
    Some(*schedule)
}

impl Paths {
    /// Ends the backoff and tests the paths, because an address or a relay has changed.
    pub(crate) fn on_new_candidates(&mut self) {
        self.search.has_news = true;
        self.review_soon();
    }

    pub(super) fn working(&self, now: Mono) -> impl Iterator<Item = &Validated> {
        self.all.iter().filter(move |known| known.works(now))
    }

    /// Returns whether a path should be kept open. A direct path through two NATs is fragile, so the relayed path stays open too.
    pub(super) fn needs(&self, now: Mono, id: PathId) -> bool {
        let mut steady = self.working(now).filter(|known| known.degradation != Some(Degradation::Flapping));
        let has_pairs = self.own.slots().count() * self.peer.slots().count() > 1;
        match id {
            // Even if a direct path works through both NATs, NAT traversal for the other uplinks still needs the relay.
            RELAYED if has_pairs && !self.own.relays.is_empty() && !self.peer.relays.is_empty() => true,
            RELAYED => !steady.any(|known| matches!(known.path, Path::Udp { port: LocalPort::Main, .. })),
            TCP => !steady.any(|known| known.id != TCP),
            _ => true,
        }
    }

    /// Returns whether a direct path through one of this end's slots is missing.
    pub(super) fn lacks(&self, now: Mono, slot: u8) -> bool {
        let pairs = || self.working(now).filter_map(|known| known.slots);
        if !self.own.slots().any(|usable| usable == slot) {
            return slot == UNNAMED && pairs().next().is_none();
        }
        // A peer that is reached through another interface, such as the LAN, needs no uplink.
        let is_near = slot != UNNAMED && pairs().any(|(own, _)| own == UNNAMED);
        let has = |peer| pairs().any(|pair| pair == (slot, peer));
        !is_near && !has(UNNAMED) && (self.peer.slots().any(|peer| !has(peer)) || pairs().next().is_none())
    }

    /// Returns the relays that either end has named, best first.
    pub(super) fn relays(&self, cx: &Context<'_>) -> Vec<PeerId> {
        let mut relays = vec![];
        if let Some(Path::Relayed { relay }) = self.path_of(RELAYED) {
            relays.push(relay);
        }
        relays.extend(self.own.relays.iter().chain(&self.peer.relays).filter(|relay| **relay != cx.facts.peer));
        distinct(relays)
    }

    /// Returns whether the search has been given up. The session keeps its keys, because the peer may still have a stream in it.
    pub(crate) fn is_abandoned(&self, cx: &Context<'_>) -> bool {
        let is_awaited = self.is_busy || cx.now < cx.facts.watched_until || cx.multiplexer.streams.count() > 0;
        !cx.facts.is_wanted && !is_awaited && self.silence(cx.now) >= Some(ABANDONED_AFTER)
    }

    pub(super) fn search(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm) {
        if self.is_abandoned(cx) {
            self.search = Search::default();
            return;
        }
        let now = cx.now;
        if std::mem::take(&mut self.search.has_news) {
            let Search { by_slot, relays, keep_relays_at, .. } = &mut self.search;
            by_slot.iter_mut().chain([relays]).flatten().for_each(|schedule| schedule.eager_since = now);
            *keep_relays_at = now;
            self.search.better = None;
            self.search.repeat_now();
            self.ping_working(cx);
        }
        let mut candidates = vec![];
        for slot in 0..SLOTS {
            let has_worked = self.all.iter().any(|known| known.slots.is_some_and(|(own, _)| own == slot));
            let since = self.search.since(slot).filter(|_| !has_worked);
            let longest = self.lacks(now, slot).then(|| self.longest_pause(cx, since, self.would_gain(now, slot)));
            if let Some(round) =
                start_round(&mut self.search.by_slot[usize::from(slot)], alarm, Duration::ZERO, longest)
            {
                candidates.extend(self.direct_candidates(cx, slot, round));
            }
        }
        candidates.extend(self.better_candidates(cx, alarm));
        candidates.extend(self.relay_candidates(cx, alarm));
        // An idle session waits `PATIENT_PAUSE` before it tries TCP or a handshake. The silent peer may only be overloaded,
        // and handshakes would add to its load.
        let is_idle =
            self.established.is_some() && !self.is_busy && cx.multiplexer.streams.count() == 0 && !self.all.is_empty();
        let is_patient = is_idle
            && self.silence(now).is_some_and(|silence| !alarm.is_due(now + PATIENT_PAUSE.saturating_sub(silence)));
        candidates.extend(self.tcp_candidate(cx, alarm).filter(|_| !is_patient));
        // A peer that has restarted has lost the session's keys, so it can answer a handshake but not a challenge.
        let may_be_forgotten = !is_patient
            && self.working(now).next().is_none()
            && self.established.is_none_or(|at| now - at >= URGENT_PAUSE);
        for path in candidates {
            if self.established.is_some() {
                self.challenge(cx, path.into(), Purpose::Search);
            }
            self.initiations.extend(may_be_forgotten.then_some(path));
        }
        self.try_to_resume(cx, alarm);
    }

    /// Challenges recently failed paths between rounds while a transfer waits, because a mobile link often returns in seconds.
    fn try_to_resume(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm) {
        if self.working(cx.now).next().is_some() || !cx.multiplexer.streams.has_waiting_transfer() {
            return;
        }
        let down = self.all.iter().filter(|known| !known.is_open && known.slots.is_some());
        let recent = down.filter(|known| known.silence.is_some_and(|silence| cx.now - silence.since < RESUME_WITHIN));
        let paths = Vec::from_iter(recent.map(|known| known.path));
        if !paths.is_empty() && alarm.is_due(self.search.resume_at) {
            self.search.resume_at = cx.now + RESUME_PAUSE;
            alarm.ring_in(RESUME_PAUSE);
            for path in paths {
                self.challenge(cx, path.into(), Purpose::Search);
            }
        }
    }

    /// Returns the limit on the pause between rounds. `since` is the start of a search that has never found its path.
    fn longest_pause(&self, cx: &Context<'_>, since: Option<Mono>, would_gain: bool) -> Duration {
        let is_hopeless = since.is_some_and(|since| cx.now - since >= HOPELESS_AFTER);
        let is_cut_off = self.working(cx.now).next().is_none();
        if is_cut_off && (self.is_busy || cx.multiplexer.streams.count() > 0) {
            return URGENT_PAUSE;
        }
        let (hopeful, hopeless) = match (is_cut_off, self.is_loaded(cx) && would_gain) {
            (true, _) => (PATIENT_PAUSE, KEEPALIVE),
            (false, true) => (URGENT_PAUSE, PATIENT_PAUSE),
            (false, false) => (KEEPALIVE, HOPELESS_PAUSE),
        };
        if is_hopeless { hopeless } else { hopeful }
    }

    /// Returns whether traffic would use a missing path through this slot. A backup or metered path counts only if its role
    /// is better than that of every healthy path.
    fn would_gain(&self, now: Mono, slot: u8) -> bool {
        let sound = || self.working(now).filter(|known| known.id != TCP && known.degradation.is_none());
        let pairs = self.peer.slots().map(|peer| Some((slot, peer)));
        let mut missing = pairs.filter(|slots| !self.working(now).any(|known| known.slots == *slots));
        missing.any(|slots| {
            let (role, is_metered) = self.cost(slots);
            (role != UplinkRole::Backup && !is_metered) || sound().all(|known| role < self.cost(known.slots).0)
        })
    }

    fn direct_candidates(&mut self, cx: &mut Context<'_>, slot: u8, round: Schedule) -> Vec<Path> {
        let now = cx.now;
        let of_slot = || self.all.iter().filter(|known| known.slots.is_some_and(|(own, _)| own == slot));
        let in_use: Vec<_> =
            of_slot().filter(|known| known.works(now)).filter_map(|known| known.path.remote()).collect();
        let mut candidates: Vec<_> = of_slot().filter(|known| !known.works(now)).map(|known| known.path).collect();
        let mut remotes = self.remotes(cx);
        remotes.retain(|remote| !in_use.contains(remote) && cx.facts.path(slot, LocalPort::Main, *remote).is_some());
        let skipped = if remotes.len() > ROUND_MAX { (round.rounds - 1) * ROUND_MAX % remotes.len() } else { 0 };
        remotes.rotate_left(skipped);
        remotes.truncate(ROUND_MAX);
        candidates.extend(remotes.iter().filter_map(|remote| cx.facts.path(slot, LocalPort::Main, *remote)));

        let age = now - round.since;
        let spare = self.traversal.spare(cx, slot, in_use.is_empty().then_some(age));
        // Also try a spare port, because a NAT or firewall may hold a bad entry for the main port that each packet keeps alive.
        if in_use.is_empty() && age >= SPARE_AFTER {
            remotes.retain(|remote| cx.facts.addresses.contains(remote) || self.peer.port == remote.port());
            candidates.extend(remotes.iter().filter_map(|remote| cx.facts.path(slot, spare, *remote)));
        }
        candidates.extend(self.candidates_through_nat(cx, slot));
        distinct(candidates)
    }

    /// Returns candidates that beat a working path: addresses earlier in the peer's list, and those reached without an uplink.
    fn better_candidates(&mut self, cx: &Context<'_>, alarm: &mut Alarm) -> Vec<Path> {
        let (addresses, mut better) = (&cx.facts.addresses, vec![]);
        let direct = || self.working(cx.now).filter_map(|known| Some((known, known.slots?)));
        for (known, (own, _)) in direct().filter(|(known, (_, peer))| known.is_active() && *peer == UNNAMED) {
            better.extend(addresses[..cx.facts.place(known.path)].iter().map(|remote| (own, *remote)));
        }
        if direct().next().is_some() && direct().all(|(_, (own, _))| own != UNNAMED) {
            better.extend(addresses.iter().map(|remote| (UNNAMED, *remote)));
        }
        let paths =
            Vec::from_iter(better.into_iter().filter_map(|(slot, to)| cx.facts.path(slot, LocalPort::Main, to)));
        let since = self.search.better.map(|schedule| schedule.since);
        let longest = (!paths.is_empty()).then(|| self.longest_pause(cx, since, true));
        start_round(&mut self.search.better, alarm, Duration::ZERO, longest).map_or(vec![], |_| paths)
    }

    /// Returns the addresses at which the peer's main port may be.
    fn remotes(&self, cx: &Context<'_>) -> Vec<SocketAddr> {
        let by_main = self.all.iter().filter(|known| matches!(known.path, Path::Udp { port: LocalPort::Main, .. }));
        let validated = by_main.filter_map(|known| known.path.remote());
        let remembered = cx.facts.remembered.iter().map(|known| known.remote).filter(|_| self.needs(cx.now, RELAYED));
        let mut remotes: Vec<_> = validated.chain(cx.facts.addresses.iter().copied()).chain(remembered).collect();
        // Try the peer's private addresses only if its best address is private too. Otherwise they would lead to other hosts.
        let is_near = remotes.first().is_some_and(|first| is_private_or_link_local(first.ip()));
        let announced = self.peer.uplinks.iter().flat_map(|uplink| &uplink.addresses);
        let announced = announced.filter(|ip| is_other_host(**ip) && (is_near || !is_private_or_link_local(**ip)));
        remotes.extend(announced.map(|ip| SocketAddr::new(*ip, self.peer.port)));
        distinct(remotes)
    }

    fn relay_candidates(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm) -> Vec<Path> {
        let mut relays = if self.needs(cx.now, RELAYED) { self.relays(cx) } else { vec![] };
        let current = self.get(RELAYED).filter(|known| known.works(cx.now)).map(|known| known.path);
        // Keep the sessions with all relays open, because a relay can take over only if both ends have a session with it.
        if current.is_some() && !relays.is_empty() && alarm.is_due(self.search.keep_relays_at) {
            self.search.keep_relays_at = cx.now + KEEPALIVE;
            cx.facts.events.extend(relays.iter().map(|relay| Event::Note { to: *relay, note: Note::Keep }));
        }
        relays.retain(|relay| current.is_none_or(|path| has_restricted_relay(path) && !relay.is_restricted()));
        let since = self.search.relays.map(|schedule| schedule.since);
        // Limit the pause to `KEEPALIVE`, so that the sessions with the relays do not close between two rounds.
        let longest = (!relays.is_empty()).then(|| self.longest_pause(cx, since, true).min(KEEPALIVE));
        // Try relays at once for a session that opens on demand, because a packet is waiting. Otherwise direct paths go first.
        let delay = if self.established.is_none() && !cx.facts.is_wanted { Duration::ZERO } else { RETRY };
        let round = start_round(&mut self.search.relays, alarm, delay, longest);
        relays.into_iter().filter(|_| round.is_some()).map(|relay| Path::Relayed { relay }).collect()
    }

    fn tcp_candidate(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm) -> Option<Path> {
        let is_missing = self.needs(cx.now, TCP) && !self.get(TCP).is_some_and(|known| known.works(cx.now));
        let since = self.search.tcp.map(|schedule| schedule.since);
        let longest = is_missing.then(|| self.longest_pause(cx, since, true));
        let delay = if self.get(TCP).is_some() { Duration::ZERO } else { TCP_AFTER };
        start_round(&mut self.search.tcp, alarm, delay, longest)?;
        self.search.connection.take_if(|(_, since)| cx.now - *since >= REDIAL_AFTER);
        let (connection, _) = *self.search.connection.get_or_insert_with(|| (cx.facts.rng.u64() & !1, cx.now));
        Some(Path::Tcp { connection })
    }
}

fn distinct<T: PartialEq>(items: Vec<T>) -> Vec<T> {
    items.into_iter().fold(vec![], |mut kept, item| {
        if !kept.contains(&item) {
            kept.push(item);
        }
        kept
    })
}

/// Returns whether an address from a peer may be challenged. Loopback, unspecified and multicast addresses may not.
pub(super) fn is_other_host(ip: IpAddr) -> bool {
    !ip.is_loopback() && !ip.is_unspecified() && !ip.is_multicast()
}
