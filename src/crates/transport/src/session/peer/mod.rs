//! Everything that a host has for one peer. That is one session, except while a reload lets an older one drain.

#[cfg(feature = "fuzzing")]
mod fuzzing;
mod handshakes;
mod relaying;

use super::{
    Event, Handle, Identity, Note, Reject, Remembered, Transmit,
    facts::Facts,
    header::Header,
    message::{Message, RELAYING_BYTES, RELAYS_MAX},
    paths::{KEPT_FOR, Paths},
    state::Session,
};
use crate::{
    Instance,
    datagrams::{DatagramError, Received},
    iptun::packet::Header as IpHeader,
    multiplexer::Multiplexer,
    noise::StaticKey,
    packet::{BASE_MTU_BYTES, MTU_BYTES},
};
use arctic_core::model::{HostUplinks, InterfaceId, Mono, Path, PeerId, Rng, SessionReport, TrafficClass, Usage};
use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

/// How long one call of [`Peer::watch`] lasts.
const WATCHED_FOR: Duration = Duration::from_secs(1);
const PORTS_HELD_FOR: Duration = Duration::from_secs(2);
const REMEMBERED_MAX: usize = 8;
const CONGESTION_EXPERIENCED: u8 = 3;

pub struct Peer {
    facts: Facts,
    number: u16,
    uplink_bytes: BTreeMap<InterfaceId, u64>,
    /// The established sessions, oldest first.
    sessions: Vec<Session>,
    /// The session that the next handshake will establish.
    next: Session,
    /// The sessions that have ended, until their streams have been released.
    lost: Vec<(Handle, Multiplexer)>,
    /// The datagrams that are ready to be sent, each with its path and its DSCP.
    outbox: VecDeque<(Path, u8, Vec<u8>)>,
    /// The earlier processes of this host that are still draining.
    predecessors: Vec<Instance>,
    /// The members whose datagrams this host has relayed to the peer.
    senders: BTreeMap<PeerId, relaying::Consent>,
    is_retired: bool,
    /// Whether something has changed since the timers last ran.
    has_news: bool,
    usage: Usage,
    /// The bytes of other sessions that the peer has sent and received through this host since they were last taken.
    relayed_bytes: [u64; 2],
}

impl Peer {
    /// `number` must differ from that of every other peer, and `rng` must be cryptographically secure.
    pub fn new(now: Mono, identity: Arc<Identity>, id: PeerId, key: StaticKey, number: u16, rng: Rng) -> Self {
        let mut facts = Facts {
            identity,
            peer: id,
            key,
            host: HostUplinks::default(),
            addresses: vec![],
            relays: vec![],
            remembered: vec![],
            is_wanted: false,
            kept_until: now,
            watched_until: now,
            ports_held_until: now,
            is_leaving: false,
            rng,
            events: VecDeque::new(),
        };
        let next = Session::new(now, 0, &mut facts);
        let (sessions, lost, outbox, uplink_bytes, predecessors, senders, usage) = Default::default();
        Self {
            facts,
            relayed_bytes: [0; 2],
            number,
            sessions,
            next,
            lost,
            outbox,
            uplink_bytes,
            predecessors,
            senders,
            is_retired: false,
            has_news: false,
            usage,
        }
    }

    // ---- what the host knows and wants

    pub fn set_uplinks(&mut self, _now: Mono, uplinks: &HostUplinks) {
        if self.facts.host != *uplinks {
            self.facts.host = uplinks.clone();
            self.tell_paths(Paths::review_soon);
        }
    }

    /// Sets the addresses at which the peer may receive, best first.
    pub fn set_addresses(&mut self, _now: Mono, addresses: Vec<SocketAddr>) {
        if !self.facts.addresses.starts_with(&addresses) {
            self.tell_paths(Paths::on_new_candidates);
        }
        self.facts.addresses = addresses;
    }

    /// Sets the members that may relay the session, best first. The first two are announced and searched. The others only compete
    /// with a relay that is in use.
    pub fn set_relays(&mut self, _now: Mono, relays: Vec<PeerId>) {
        let before = std::mem::replace(&mut self.facts.relays, relays);
        if !before.iter().take(RELAYS_MAX).eq(self.facts.relays.iter().take(RELAYS_MAX)) {
            self.tell_paths(Paths::on_new_candidates);
        } else if before != self.facts.relays {
            self.tell_paths(Paths::review_soon);
        }
    }

    /// Sets whether a session is kept open without traffic.
    pub fn set_wanted(&mut self, now: Mono, is_wanted: bool) {
        if std::mem::replace(&mut self.facts.is_wanted, is_wanted) != is_wanted {
            self.keep(now);
            self.tell_paths(Paths::review_soon);
        }
    }

    /// Opens a session and tests its paths for the next second, because somebody waits for the peer.
    pub fn watch(&mut self, now: Mono) {
        self.keep(now);
        if std::mem::replace(&mut self.facts.watched_until, now + WATCHED_FOR) <= now {
            self.tell_paths(Paths::review_soon);
        }
    }

    /// Begins no trial of another port in the next two seconds, because that would change the rate during a measurement.
    pub fn hold_ports(&mut self, now: Mono) {
        self.facts.ports_held_until = now + PORTS_HELD_FOR;
    }

    /// Returns whether either end is trying another port.
    pub fn is_trying_ports(&self, now: Mono) -> bool {
        self.sessions.last().is_some_and(|session| session.paths.is_trying_ports(now))
    }

    /// Keeps a session open for a while.
    pub fn keep(&mut self, now: Mono) {
        self.has_news |= !self.facts.is_needed(now);
        self.facts.kept_until = now + KEPT_FOR;
    }

    fn tell_paths(&mut self, news: fn(&mut Paths)) {
        self.sessions.iter_mut().chain([&mut self.next]).for_each(|session| news(&mut session.paths));
        self.has_news = true;
    }

    /// Returns the paths that have worked most recently, for [`Self::remember`] of the next process.
    pub fn remembered(&self) -> Vec<Remembered> {
        let current = self.sessions.iter().rev().flat_map(|session| session.paths.remembered(&session.multiplexer));
        let mut all: Vec<Remembered> = vec![];
        let has_current = current.clone().next().is_some();
        for (known, is_current) in current.map(|k| (k, true)).chain(self.facts.remembered.iter().map(|k| (*k, false))) {
            match all.iter_mut().find(|newer| (newer.slot, newer.remote.ip()) == (known.slot, known.remote.ip())) {
                Some(newer) => newer.rate = newer.rate.or(known.rate),
                None if is_current || !has_current => all.push(known),
                None => {}
            }
        }
        all.truncate(REMEMBERED_MAX);
        all
    }

    pub fn remember(&mut self, paths: Vec<Remembered>) {
        self.facts.remembered = paths;
    }

    // ---- traffic

    /// Returns the established session in which to open streams.
    pub fn current(&self) -> Option<Handle> {
        self.sessions.iter().rfind(|session| session.is_mutual).map(|session| session.handle)
    }

    /// Returns the streams of a session. Those of an ended session stay until they are detached.
    pub fn multiplexer(&mut self, handle: Handle) -> Option<&mut Multiplexer> {
        match self.sessions.iter_mut().find(|session| session.handle == handle) {
            Some(session) => Some(&mut session.multiplexer),
            None => self.lost.iter_mut().find(|(lost, _)| *lost == handle).map(|(_, multiplexer)| multiplexer),
        }
    }

    /// Returns the process at the other end of a session that has not ended.
    pub fn instance(&self, handle: Handle) -> Option<Instance> {
        Some(self.sessions.iter().find(|session| session.handle == handle)?.peer_tag()?.instance)
    }

    /// Parses and queues a datagram. It waits for the next session if there is none, or if the peer's process is draining.
    pub fn send_datagram(
        &mut self,
        now: Mono,
        packet: &[u8],
        flow: u64,
        avoids_metered: bool,
    ) -> Result<(), DatagramError> {
        let header = IpHeader::parse(packet).ok();
        self.send_classified(now, packet, header.as_ref(), flow, avoids_metered, TrafficClass::Normal)
    }

    /// Does [`Self::send_datagram`] for a packet of any class that has been parsed already.
    pub fn send_classified(
        &mut self,
        now: Mono,
        packet: &[u8],
        header: Option<&IpHeader>,
        flow: u64,
        avoids_metered: bool,
        class: TrafficClass,
    ) -> Result<(), DatagramError> {
        if let Some(session) = self.sessions.last_mut().filter(|session| !session.paths.is_left()) {
            self.has_news |= !session.paths.is_busy();
            if session.paths.preferred().is_none() && !self.facts.is_wanted {
                // The search for a path stops when nobody waits for the peer. Marking it as watched resumes the search.
                self.facts.watched_until = now + WATCHED_FOR;
            }
            return session.multiplexer.send_datagram(now, packet, header, flow, avoids_metered, class);
        }
        self.watch(now);
        self.next.multiplexer.send_datagram(now, packet, header, flow, avoids_metered, class)
    }

    /// Passes each datagram that has arrived to `each`.
    pub fn take_datagrams(&mut self, mut each: impl FnMut(&mut [u8], Received)) {
        self.sessions.iter_mut().for_each(|session| session.multiplexer.take_datagrams(&mut each));
    }

    /// Sends one probe on the preferred path, and returns the token of its [`Event::Echo`].
    pub fn echo(&mut self, now: Mono) -> Option<u64> {
        self.watch(now);
        self.sessions.last_mut()?.with_paths(now, &mut self.facts, Paths::echo)
    }

    pub fn report(&self, now: Mono) -> SessionReport {
        // A new session validates its paths for one RTT, during which the draining one knows more.
        let informed = self.sessions.iter().rev().find(|session| session.paths.preferred().is_some());
        let session = informed.or(self.sessions.last()).unwrap_or(&self.next);
        SessionReport { uplink_bytes: self.uplink_bytes.clone(), ..session.paths.report(now, &session.multiplexer) }
    }

    /// Returns what has been exchanged over UDP since the last call.
    pub fn take_usage(&mut self) -> Usage {
        self.sessions.iter_mut().for_each(|session| self.usage += session.paths.take_losses(&session.multiplexer));
        std::mem::take(&mut self.usage)
    }

    // ---- reloads

    pub fn set_predecessors(&mut self, predecessors: Vec<Instance>) {
        self.predecessors = predecessors;
    }

    /// Stops starting sessions, because a new process takes over.
    pub fn retire(&mut self) {
        self.is_retired = true;
        self.has_news = true;
        self.next = Session::new(Mono::default(), self.next.handle, &mut self.facts);
    }

    /// Tells the peer to start a session with the new process, and to close this one after its last stream.
    pub fn leave(&mut self) {
        self.facts.is_leaving = true;
        self.tell_paths(Paths::review_soon);
    }

    pub fn has_sessions(&self) -> bool {
        !self.sessions.is_empty()
    }

    pub fn is_searching(&self) -> bool {
        self.next.paths.has_begun()
    }

    /// Ends all sessions for good. The caller must still send what [`Self::poll_transmit`] returns.
    pub fn close(&mut self) {
        self.retire();
        self.end_where(Mono::default(), |_| true);
    }

    /// Ends the sessions that `ends` selects and resets their streams. The peer gets a close message unless `is_over` is set.
    fn end_where(&mut self, now: Mono, ends: impl Fn(&Session) -> bool) {
        while let Some(at) = self.sessions.iter().position(&ends) {
            self.facts.remembered = self.remembered();
            let mut session = self.sessions.remove(at);
            // The message is not acknowledged, so the preferred path carries it twice.
            let paths: Vec<_> = session.paths.preferred().into_iter().chain(session.paths.open_paths()).collect();
            for path in if session.is_over { vec![] } else { paths } {
                let mut datagram = vec![];
                if session.seal(now, &mut datagram, |out| Message::Close.encode(out)).is_some() {
                    self.queue(path, datagram);
                }
            }
            self.usage += session.paths.take_losses(&session.multiplexer);
            if self.sessions.is_empty() && !self.is_retired && self.facts.is_needed(now) {
                session.with_paths(now, &mut self.facts, |paths, cx| {
                    paths.close_where(cx, "the session has ended", |_| true)
                });
                self.next.paths.inherit_silence(&session.paths);
            }
            session.multiplexer.abort();
            while let Some(event) = session.multiplexer.poll_event() {
                self.facts.events.push_back(Event::Stream(session.handle, event));
            }
            self.facts.events.push_back(Event::Lost(session.handle));
            self.lost.push((session.handle, session.multiplexer));
        }
    }

    // ---- input and output

    /// Handles any datagram but an initiation. A rejected one changes nothing and gets no response.
    pub fn handle_datagram(&mut self, now: Mono, arrival: Path, datagram: &[u8]) -> Result<(), Reject> {
        self.handle_marked_datagram(now, arrival, 0, datagram)
    }

    /// Does [`Self::handle_datagram`], and passes a congestion mark in `ecn` on to the IP packets inside (RFC 6040).
    pub fn handle_marked_datagram(&mut self, now: Mono, arrival: Path, ecn: u8, datagram: &[u8]) -> Result<(), Reject> {
        let (header, _) = Header::read(datagram).filter(|_| datagram.len() <= MTU_BYTES).ok_or(Reject::Malformed)?;
        let mut all = self.sessions.iter_mut().chain(std::iter::once(&mut self.next));
        let session = all.find(|session| session.keys.has(header.index)).ok_or(Reject::Index)?;
        let (arrival, events) = (self.facts.path_back(arrival)?, self.facts.events.len());
        session.multiplexer.mark_next(ecn == CONGESTION_EXPERIENCED);
        let handled = session.handle_datagram(now, &mut self.facts, arrival, datagram);
        if self.next.peer.is_some() {
            self.establish(now);
        }
        handled?;
        self.count_on_uplink(arrival, datagram.len());
        self.has_news = true;
        if let Some(Event::Note { to, note: Note::Forward(_) }) = self.facts.events.back() {
            self.senders.entry(*to).and_modify(|consent| consent.renew(now));
        }
        if let Some(Event::Note { note: Note::Forward(relayed), .. }) = self.facts.events.get(events) {
            self.relayed_bytes[0] += relayed.len() as u64;
        }
        // Leave out a relayed datagram, because it is counted in the usage of the member that sent it.
        if !matches!(self.facts.events.get(events), Some(Event::Relayed { .. })) {
            self.usage.bytes_received += wire_bytes(arrival, datagram.len());
        }
        Ok(())
    }

    /// Handles the end of the TCP connection or the socket that a path needs.
    pub fn handle_path_lost(&mut self, now: Mono, lost: Path) {
        let is_lost = |path| match (path, lost) {
            (Path::Udp { port, .. }, Path::Udp { port: closed, .. }) => port == closed,
            _ => path == lost,
        };
        for session in &mut self.sessions {
            session
                .with_paths(now, &mut self.facts, |paths, cx| paths.close_where(cx, "its socket has closed", is_lost));
        }
        self.has_news = true;
    }

    pub fn handle_timeout(&mut self, now: Mono) {
        self.has_news = false;
        self.lost.retain(|(_, multiplexer)| multiplexer.streams.count() > 0);
        self.sessions.iter_mut().for_each(|session| session.handle_timeout(now, &mut self.facts));
        if self.sessions.is_empty() && self.next.with_paths(now, &mut self.facts, |paths, cx| paths.is_abandoned(cx)) {
            self.facts.kept_until = now;
        }
        let successor = self.sessions.last().filter(|last| last.paths.preferred().is_some()).map(|last| last.handle);
        self.end_where(now, |session| {
            let is_replaced = successor > Some(session.handle);
            session.is_over || (session.multiplexer.streams.count() == 0 && session.paths.is_unneeded(is_replaced))
        });
        let lacks_session = self.sessions.last().map_or(self.facts.is_needed(now), |last| last.paths.is_left());
        if lacks_session && !self.is_retired {
            if !self.next.paths.has_begun() {
                // Keep the replacement session open for a while. If neither end needed it, it would be closed and reopened
                // endlessly.
                if !self.sessions.is_empty() {
                    self.keep(now);
                }
                self.facts.remembered = self.remembered();
            }
            self.next.handle_timeout(now, &mut self.facts);
        } else if self.next.paths.has_begun() {
            self.next.paths = Paths::default();
        }
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        if self.has_news || !self.outbox.is_empty() {
            return Some(Mono::default());
        }
        let next = Some(&self.next).filter(|next| next.paths.has_begun());
        self.sessions.iter().chain(next).filter_map(Session::poll_timeout).min()
    }

    /// Appends the next datagram to `out`.
    pub fn poll_transmit(&mut self, now: Mono, out: &mut Vec<u8>) -> Option<Transmit> {
        if let Some((path, dscp, datagram)) = self.outbox.pop_front() {
            out.extend_from_slice(&datagram);
            self.count_on_uplink(path, datagram.len());
            return Some(Transmit {
                tos: dscp << 2,
                may_fragment: datagram.len() <= BASE_MTU_BYTES + RELAYING_BYTES,
                ..path.into()
            });
        }
        let start = out.len();
        let sent = self.sessions.iter_mut().rev().find_map(|session| session.poll_transmit(now, out));
        let transmit = sent.or_else(|| self.poll_initiation(now, out))?;
        self.usage.bytes_sent += wire_bytes(transmit.path, out.len() - start);
        self.count_on_uplink(transmit.path, out.len() - start);
        Some(transmit)
    }

    fn count_on_uplink(&mut self, path: Path, bytes: usize) {
        if let Path::Udp { uplink: Some(index), .. } = path {
            *self.uplink_bytes.entry(index).or_default() += wire_bytes(path, bytes);
        }
    }

    fn queue(&mut self, path: Path, datagram: Vec<u8>) {
        self.usage.bytes_sent += wire_bytes(path, datagram.len());
        self.outbox.push_back((path, 0, datagram));
    }

    pub fn poll_event(&mut self) -> Option<Event> {
        let events = &mut self.facts.events;
        for session in &mut self.sessions {
            while let Some(event) = session.multiplexer.poll_event() {
                // Skip repeated events, because every packet of a batch raises the same one.
                let event = Event::Stream(session.handle, event);
                if events.back() != Some(&event) {
                    events.push_back(event);
                }
            }
        }
        events.pop_front()
    }
}

/// Returns the size of a datagram with its headers, or zero on a TCP path, whose bytes the kernel counts.
fn wire_bytes(path: Path, bytes: usize) -> u64 {
    let mut usage = Usage::default();
    match path {
        Path::Udp { remote, .. } => usage.count_sent(remote, bytes),
        Path::Relayed { .. } => usage.count_sent(([0; 4], 0).into(), bytes + RELAYING_BYTES),
        Path::Tcp { .. } => {}
    }
    usage.bytes_sent
}
