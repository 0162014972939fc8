//! One session between two agent processes. It encrypts what its multiplexer and its paths want to send.

use super::{
    Event, Handle, Note, Reject, Transmit,
    facts::Facts,
    handshake::{Hello, Tag},
    header::{Header, MESSAGE, RESPONSE},
    keys::{KeyRing, Phase},
    message::Message,
    paths::{Context, Paths, TCP},
};
use crate::{
    multiplexer::{Multiplexer, PathId},
    packet::OUTAGE_MAX,
    replay::Replay,
};
use arctic_core::model::{Mono, Path};
use std::time::Duration;

/// The age of the keys at which the leading end renews them, and at which the other end does if that has failed.
const REKEY_AFTER: Duration = Duration::from_secs(120);
const REKEY_AT_LATEST: Duration = Duration::from_secs(150);
const REKEY_RETRY: Duration = Duration::from_secs(1);

pub(super) struct Session {
    pub handle: Handle,
    pub tag: Tag,
    /// The peer's first handshake message. The session is established once it has one.
    pub peer: Option<Hello>,
    /// Whether a packet has shown that the peer has the session too. Until then, the peer may still give it up.
    pub is_mutual: bool,
    pub keys: KeyRing,
    pub paths: Paths,
    pub multiplexer: Multiplexer,
    /// Whether the peer has closed or forgotten the session, or has been silent for too long.
    pub is_over: bool,
    next_message: u64,
    largest_message: Option<u64>,
    messages_seen: Replay,
    last_heard: Mono,
    rekey_at: Option<Mono>,
    payload: Vec<u8>,
}

impl Session {
    pub(crate) fn new(now: Mono, handle: Handle, facts: &mut Facts) -> Self {
        Self {
            handle,
            tag: Tag { instance: facts.identity.instance, random: facts.rng.bytes() },
            peer: None,
            is_mutual: false,
            keys: KeyRing::default(),
            paths: Paths::default(),
            multiplexer: Multiplexer::new(now, facts.leads(), facts.identity.budget.clone()),
            is_over: false,
            next_message: 0,
            largest_message: None,
            messages_seen: Replay::new(),
            last_heard: now,
            rekey_at: None,
            payload: vec![],
        }
    }

    pub(crate) fn peer_tag(&self) -> Option<Tag> {
        self.peer.map(|hello| hello.sender)
    }

    pub(crate) fn with_paths<T>(
        &mut self,
        now: Mono,
        facts: &mut Facts,
        work: impl FnOnce(&mut Paths, &mut Context<'_>) -> T,
    ) -> T {
        work(&mut self.paths, &mut Context { now, facts, multiplexer: &mut self.multiplexer })
    }

    /// Handles a datagram whose index belongs to this session.
    pub(crate) fn handle_datagram(
        &mut self,
        now: Mono,
        facts: &mut Facts,
        arrival: Path,
        datagram: &[u8],
    ) -> Result<(), Reject> {
        let (header, sealed) = Header::read(datagram).ok_or(Reject::Malformed)?;
        match header.kind {
            RESPONSE => self.on_response(now, facts, header.index, facts.identity.verify(datagram)?),
            MESSAGE => {
                let header = header.expand(self.largest_message);
                self.open(now, facts, header, self.messages_seen.is_fresh(header.number), sealed)?;
                self.messages_seen.mark(header.number);
                self.largest_message = self.largest_message.max(Some(header.number));
                self.on_message(now, facts, arrival)
            }
            kind if kind <= TCP.0 => {
                let (id, largest) = (PathId(kind), self.multiplexer.largest_received(PathId(kind)));
                let header = header.expand(largest);
                self.open(now, facts, header, self.multiplexer.is_fresh(id, header.number), sealed)?;
                self.multiplexer.receive(now, id, header.number, &self.payload)?;
                if largest < Some(header.number) {
                    self.with_paths(now, facts, |paths, cx| paths.on_packet(cx, id, arrival));
                }
                Ok(())
            }
            _ => Err(Reject::Malformed),
        }
    }

    fn open(
        &mut self,
        now: Mono,
        facts: &mut Facts,
        header: Header,
        is_fresh: bool,
        sealed: &[u8],
    ) -> Result<(), Reject> {
        if !is_fresh {
            return Err(Reject::Replay);
        }
        if let Some(phase) = self.keys.open(now, header, sealed, &mut self.payload)? {
            self.confirm(now, facts, phase);
        }
        if !std::mem::replace(&mut self.is_mutual, true) {
            facts.events.push_back(Event::Established(self.handle));
        }
        self.last_heard = now;
        Ok(())
    }

    fn on_response(&mut self, now: Mono, facts: &mut Facts, index: u32, noise: &[u8]) -> Result<(), Reject> {
        let (phase, path) = self.keys.finish(now, index, noise, facts.identity.aes)?;
        if phase.hello.receiver != Some(self.tag) || self.peer_tag().is_some_and(|tag| tag != phase.hello.sender) {
            self.is_over = self.peer.is_some();
            return Ok(());
        }
        self.confirm(now, facts, phase);
        // The challenge also tells the peer that it may use the new keys.
        self.with_paths(now, facts, |paths, cx| paths.on_handshake(cx, path));
        Ok(())
    }

    fn confirm(&mut self, now: Mono, facts: &Facts, phase: Phase) {
        if self.peer.is_none() {
            self.peer = Some(phase.hello);
            self.multiplexer.set_parity(facts.identity.parity && phase.hello.parity);
            self.multiplexer.set_shows_dscp(facts.identity.shows_dscp);
            self.paths.on_established(now, facts);
        }
        self.rekey_at = Some(phase.since + if facts.leads() { REKEY_AFTER } else { REKEY_AT_LATEST });
        self.last_heard = now;
        self.keys.confirm(phase);
    }

    fn on_message(&mut self, now: Mono, facts: &mut Facts, arrival: Path) -> Result<(), Reject> {
        let cx = &mut Context { now, facts, multiplexer: &mut self.multiplexer };
        match Message::decode(&self.payload).ok_or(Reject::Malformed)? {
            Message::Challenge { probe, is_search } => {
                self.paths.on_challenge(cx, arrival, probe, is_search, self.payload.len());
            }
            Message::Response { probe, observed } => self.paths.on_response(cx, probe, observed),
            Message::Suspect(id) => self.paths.on_suspect(cx, id),
            Message::Close => self.is_over = true,
            // Relays do not nest, so no datagram can go round in a circle.
            Message::ToRelay { .. } | Message::FromRelay { .. } if arrival.remote().is_none() => {
                return Err(Reject::Malformed);
            }
            Message::ToRelay { to, .. } if to == facts.peer => return Err(Reject::Malformed),
            Message::ToRelay { to, datagram } => {
                facts.events.push_back(Event::Note { to, note: Note::Forward(datagram.to_vec()) });
            }
            Message::FromRelay { from, datagram } => {
                facts.events.push_back(Event::Relayed { from, datagram: datagram.to_vec() });
            }
        }
        Ok(())
    }

    pub(crate) fn handle_timeout(&mut self, now: Mono, facts: &mut Facts) {
        self.keys.expire(now);
        self.with_paths(now, facts, Paths::handle_timeout);
        self.multiplexer.handle_timeout(now);
        if self.peer.is_some() && self.keys.current(now).is_none() {
            // Once its keys have expired, a session ends unless it has streams, which wait up to `OUTAGE_MAX` for new keys.
            self.is_over |= self.multiplexer.streams.count() == 0 || now - self.last_heard >= OUTAGE_MAX;
            self.rekey_at = None;
            self.with_paths(now, facts, |paths, cx| paths.close_where(cx, "the session's keys have expired", |_| true));
        } else if self.rekey_at.is_some_and(|at| at <= now) {
            self.rekey_at = Some(now + REKEY_RETRY);
            self.paths.rekey();
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Mono> {
        let all = [self.multiplexer.poll_timeout(), self.paths.poll_timeout(&self.multiplexer), self.rekey_at];
        all.into_iter().flatten().min()
    }

    /// Appends a packet with a message to `out`. Returns `None` if the session has no keys.
    pub(crate) fn seal(&mut self, now: Mono, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) -> Option<()> {
        self.keys.current(now)?.seal(MESSAGE, self.next_message, out, write);
        self.next_message += 1;
        Some(())
    }

    pub(crate) fn poll_transmit(&mut self, now: Mono, out: &mut Vec<u8>) -> Option<Transmit> {
        while let Some((transmit, message)) = self.paths.poll_message() {
            if self.seal(now, out, |out| message.encode(out)).is_some() {
                return Some(transmit);
            }
        }
        let phase = self.keys.current(now)?;
        let Some((id, number)) = self.multiplexer.poll_packet(now, &mut self.payload) else {
            self.paths.on_all_sent(&self.multiplexer);
            return None;
        };
        let path = self.paths.path_of(id)?;
        phase.seal(id.0, number, out, |out| out.extend_from_slice(&self.payload));
        Some(Transmit { tos: self.multiplexer.sent_tos(), ..path.into() })
    }
}
