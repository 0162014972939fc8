//! Challenges and their responses (RFC 9000 §8.2). Anybody can replay a packet from another address, so a packet from a new
//! address triggers a challenge but opens no path. The response names the peer's uplink, which determines the path's ID.

use super::{Context, Paths, RELAYED, RETRY, SLOTS, TCP, health::Validated, ports::Ports, quality::Quality};
use crate::{
    multiplexer::{Duty, PathId},
    session::{
        Event, Note, Transmit,
        message::{Message, Probe, UNNAMED},
    },
};
use arctic_core::model::{LocalPort, Mono, Path, PeerId};
use std::{net::SocketAddr, time::Duration};

const RESPONSE_WITHIN: Duration = Duration::from_secs(10);
const CHALLENGES_MAX: usize = 512;
/// The most challenges that received packets can trigger within `RETRY`, so that a flood cannot evict those of a search.
const REPLIES_MAX: usize = 16;
/// If the two ends have opened a path with different addresses, one end switches to the other's within this time.
const AGREE_WITHIN: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Search,
    /// A packet of the peer has arrived on the path.
    Reply,
    Announce,
    Echo,
    /// The round trip through a relay is being measured.
    Compare,
    /// A fresh flow between the hosts of a working path is being offered or measured.
    Port,
    /// The session with another peer wants to know the public address of a spare port.
    Observe {
        asker: PeerId,
        spare: u64,
    },
}

pub(super) struct Challenge {
    token: u64,
    path: Path,
    at: Mono,
    purpose: Purpose,
}

/// Returns whether two paths are the same, where a missing source address stands for any.
pub(super) fn is_same(first: Path, second: Path) -> bool {
    match (first, second) {
        (Path::Udp { uplink, local: None, port, remote }, other @ Path::Udp { local, .. })
        | (other @ Path::Udp { local, .. }, Path::Udp { uplink, local: None, port, remote }) => {
            other == Path::Udp { uplink, local, port, remote }
        }
        _ => first == second,
    }
}

/// Returns whether two paths lead to the same IP address, and so share a bottleneck. A new port alone usually comes from a NAT.
pub(super) fn has_same_hosts(first: Path, second: Path) -> bool {
    match first.remote().zip(second.remote()) {
        Some((first, second)) => first.ip() == second.ip(),
        None => first == second,
    }
}

fn id_of(cx: &Context<'_>, path: Path, (own, peer): (u8, u8)) -> PathId {
    match path {
        Path::Udp { .. } => PathId(if cx.facts.leads() { own * SLOTS + peer } else { peer * SLOTS + own }),
        Path::Relayed { .. } => RELAYED,
        Path::Tcp { .. } => TCP,
    }
}

/// Returns whether a restricted member relays the path. It could answer challenges but drop traffic, so other relays replace it.
pub(super) fn has_restricted_relay(path: Path) -> bool {
    matches!(path, Path::Relayed { relay } if relay.is_restricted())
}

impl Validated {
    /// Reopens the path between addresses that have just been validated.
    pub(super) fn reopen(&mut self, cx: &mut Context<'_>, path: Path, round_trip: Duration) {
        // Some firewalls pass the first packets of a flow and drop the rest. If a silent path got no acknowledgement since it
        // was last opened, a response to a challenge is therefore not enough to trust it.
        let doubt = self.silence.filter(|_| self.figures.last_acked <= self.opened_at);
        let saved = cx.facts.saved_rate(self.named_slot(), path);
        cx.multiplexer.open_path(cx.now, self.id, round_trip, !has_same_hosts(self.path, path), saved);
        if !self.works(cx.now) {
            self.working_since = cx.now;
        }
        if !is_same(self.path, path) && doubt.is_none() {
            self.reported = None;
        }
        self.path = path;
        self.is_open = true;
        self.opened_at = cx.now;
        self.silence = None;
        self.alternative = None;
        self.figures = cx.multiplexer.figures(self.id).unwrap_or(self.figures);
        doubt.into_iter().for_each(|silence| self.suspect(silence.since));
        self.ping(cx);
    }
}

impl Paths {
    pub(super) fn challenge(&mut self, cx: &mut Context<'_>, transmit: Transmit, purpose: Purpose) -> Option<u64> {
        let (token, path) = (cx.facts.rng.u64(), transmit.path);
        let mut probe = self.probe(token, cx.facts.slot_of(path)?);
        // The source of a packet may be forged, so the challenge that it causes is as small as possible.
        probe.announcement.take_if(|_| matches!(purpose, Purpose::Reply | Purpose::Port));
        while self.challenges.pop_back_if(|oldest| cx.now - oldest.at >= RESPONSE_WITHIN).is_some() {}
        self.challenges.push_front(Challenge { token, path, at: cx.now, purpose });
        self.challenges.truncate(CHALLENGES_MAX);
        self.messages.push_back((transmit, Message::Challenge { probe, is_search: purpose == Purpose::Search }));
        Some(token)
    }

    /// Returns the challenges that are too young to be repeated.
    fn recent(&self, now: Mono) -> impl Iterator<Item = &Challenge> {
        self.challenges.iter().take_while(move |challenge| now - challenge.at < RETRY)
    }

    fn probe(&self, token: u64, slot: u8) -> Probe {
        let announcement = (self.delivered_version < self.own.version).then(|| self.own.clone());
        Probe { token, slot, seen: self.peer.version, announcement }
    }

    fn on_probe(&mut self, cx: &mut Context<'_>, Probe { seen, announcement, .. }: Probe) {
        self.delivered_version = self.delivered_version.max(seen.min(self.own.version));
        announcement.into_iter().for_each(|latest| self.on_announcement(cx, latest));
        self.review_soon();
    }

    pub(crate) fn on_handshake(&mut self, cx: &mut Context<'_>, path: Path) {
        self.challenge(cx, path.into(), Purpose::Search);
    }

    pub(crate) fn echo(&mut self, cx: &mut Context<'_>) -> Option<u64> {
        self.challenge(cx, self.preferred()?.into(), Purpose::Echo)
    }

    /// Asks the peer at which address it sees a spare port, in each address family.
    pub(crate) fn observe(&mut self, cx: &mut Context<'_>, asker: PeerId, slot: u8, spare: u64) {
        let working = self.all.iter().filter(|known| known.works(cx.now)).filter_map(|known| known.path.remote());
        let remotes = working.chain(cx.facts.addresses.iter().copied());
        let first = |is_ipv4| {
            let mut of_family = remotes.clone().filter(|remote| remote.is_ipv4() == is_ipv4);
            of_family.find_map(|remote| cx.facts.path(slot, LocalPort::Spare(spare), remote))
        };
        for path in [true, false].map(first).into_iter().flatten() {
            self.challenge(cx, path.into(), Purpose::Observe { asker, spare });
        }
    }

    pub(crate) fn on_challenge(
        &mut self,
        cx: &mut Context<'_>,
        arrival: Path,
        probe: Probe,
        is_search: bool,
        bytes: usize,
    ) {
        let Some(slot) = cx.facts.slot_of(arrival) else { return };
        let (id, token) = (id_of(cx, arrival, (slot, probe.slot)), probe.token);
        self.on_probe(cx, probe);
        let (probe, observed) = (self.probe(token, slot), arrival.remote());
        let bare = Message::Response { probe: Probe { announcement: None, ..probe }, observed };
        let full = Message::Response { probe, observed };
        // Leave out the announcement if it would amplify traffic to an unvalidated address. It is sent once a path is open.
        let is_proven = observed.is_none() || self.open_paths().any(|path| is_same(path, arrival));
        let response = if is_proven || !full.amplifies(bytes) { full } else { bare };
        self.messages.push_back((arrival.into(), response));
        if let Some(known) = self.all.iter_mut().find(|known| known.id == id && !is_search) {
            known.on_offered_port(arrival);
        }
        match self
            .all
            .iter_mut()
            .find(|known| known.id == id && known.silence.is_none() && is_same(known.path, arrival))
        {
            _ if !is_search => {}
            // The peer is searching for a path that seems to work here. Ping it, because it may work in only one direction.
            Some(known) => known.ping(cx),
            None => self.reply(cx, id, arrival),
        }
    }

    /// Handles the packet with the highest number so far on a path. If it came from a new address, that address is challenged.
    pub(crate) fn on_packet(&mut self, cx: &mut Context<'_>, id: PathId, arrival: Path) {
        let Some(known) = self.all.iter_mut().find(|known| known.id == id && known.is_open) else {
            return self.reply(cx, id, arrival);
        };
        let alternative = known.alternative.filter(|(path, _)| is_same(*path, arrival));
        known.alternative_since = alternative.map(|_| known.alternative_since.unwrap_or(cx.now));
        match alternative {
            _ if is_same(known.path, arrival) => {}
            _ if known.silence.is_some() => self.reply(cx, id, arrival),
            Some(_) if id == RELAYED => {
                let own = known.path;
                self.keep_consent(cx, [own, arrival]);
            }
            Some((path, round_trip)) => {
                let peer_moved_at = self.peer_moved_at.filter(|at| *at > known.opened_at);
                let since = peer_moved_at.max((!cx.facts.leads()).then_some(known.working_since));
                let is_no_worse = cx.facts.place(path) <= cx.facts.place(known.path);
                let is_recent = |since: Mono| cx.now - since < AGREE_WITHIN;
                if peer_moved_at.is_some_and(is_recent) && path.remote().is_some() && has_same_hosts(known.path, path) {
                    known.follow(cx, path);
                } else if since.is_some_and(is_recent) && is_no_worse {
                    known.reopen(cx, path, round_trip);
                }
            }
            None => self.reply(cx, id, arrival),
        }
    }

    /// Challenges the path on which a packet has arrived, and tests the one that it might replace.
    fn reply(&mut self, cx: &mut Context<'_>, id: PathId, arrival: Path) {
        let replies = || self.recent(cx.now).filter(|challenge| challenge.purpose == Purpose::Reply);
        if replies().count() >= REPLIES_MAX || replies().any(|challenge| challenge.path == arrival) {
            return;
        }
        self.challenge(cx, arrival.into(), Purpose::Reply);
        if let Some(known) = self.all.iter_mut().find(|known| known.id == id && known.silence.is_none()) {
            known.ping(cx);
        }
    }

    pub(crate) fn on_response(&mut self, cx: &mut Context<'_>, probe: Probe, observed: Option<SocketAddr>) {
        let (at, peer_slot) = (self.challenges.iter().position(|sent| sent.token == probe.token), probe.slot);
        self.on_probe(cx, probe);
        let Some(Challenge { token, path, at, purpose }) = at.and_then(|at| self.challenges.remove(at)) else { return };
        let round_trip = cx.now - at;
        match purpose {
            Purpose::Search | Purpose::Reply => self.on_validated(cx, path, peer_slot, round_trip),
            Purpose::Announce => {}
            Purpose::Compare => self.on_relay_measured(cx, path, round_trip),
            Purpose::Port => self.on_port_measured(path, round_trip),
            Purpose::Echo => cx.facts.events.push_back(Event::Echo { token, round_trip }),
            Purpose::Observe { asker, spare } => {
                let event = |address| Event::Note { to: asker, note: Note::Observed { spare, address } };
                cx.facts.events.extend(observed.map(event));
            }
        }
    }

    fn on_validated(&mut self, cx: &mut Context<'_>, path: Path, peer_slot: u8, round_trip: Duration) {
        let Some(slot) = cx.facts.slot_of(path) else { return };
        let id = id_of(cx, path, (slot, peer_slot));
        // Once the peer names its uplinks, the same addresses get another path ID, so close the path with the old ID.
        if self.all.iter().any(|known| known.id != id && known.is_open && is_same(known.path, path)) {
            self.close_where(cx, "the peer's uplinks have changed", |other| is_same(other, path));
        }
        // A peer that has just become reachable is probably reachable by other paths too, so repeat the search at once.
        if !self.all.is_empty() && !self.all.iter().any(|known| known.works(cx.now)) {
            self.search.repeat_now();
        }
        if let Some(known) = self.all.iter_mut().find(|known| known.id == id) {
            let is_other = !is_same(known.path, path);
            // A path that has acknowledged data since the challenge left is only slow. Opening it again, or another address behind
            // the same queue, would retransmit all that waits there.
            let is_slow = cx.multiplexer.figures(id).is_some_and(|latest| cx.now - latest.last_acked < round_trip);
            let has_failed = known.silence.is_some() && !is_slow && (is_other || !known.works(cx.now));
            let is_earlier = peer_slot == UNNAMED && cx.facts.place(path) < cx.facts.place(known.path);
            let is_better = is_earlier || (has_restricted_relay(known.path) && !has_restricted_relay(path));
            self.moves = self.moves.wrapping_add(is_earlier.into());
            // The responses to one round of challenges arrive together, so do not replace a path that was opened within an RTT.
            if !known.is_open || is_better || (has_failed && known.opened_at + round_trip < cx.now) {
                known.reopen(cx, path, round_trip);
            } else if is_other {
                let before = known.alternative.replace((path, round_trip));
                known.alternative_since.take_if(|_| !before.is_some_and(|(before, _)| is_same(before, path)));
            }
            return;
        }
        let saved = cx.facts.saved_rate((slot != UNNAMED).then_some(slot), path);
        cx.multiplexer.open_path(cx.now, id, round_trip, true, saved);
        cx.multiplexer.ping_path(id);
        cx.multiplexer.set_uplink(id, cx.facts.identity.uplinks[usize::from(slot)].clone());
        self.all.extend(cx.multiplexer.figures(id).map(|figures| Validated {
            id,
            path,
            slots: path.remote().map(|_| (slot, peer_slot)),
            is_open: true,
            silence: None,
            opened_at: cx.now,
            working_since: cx.now,
            pinged_at: cx.now,
            alternative: None,
            alternative_since: None,
            figures,
            quality: Quality::default(),
            ports: Ports::default(),
            degradation: None,
            duty: Duty::default(),
            reported: None,
        }));
    }
}
