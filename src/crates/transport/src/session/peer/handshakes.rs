//! Decides to which of a peer's sessions a handshake belongs, and which sessions a new one ends.

use super::{Peer, wire_bytes};
use crate::session::{
    Initiation, Reject, Transmit,
    handshake::{Hello, Tag},
    keys::{Attempt, Phase},
    paths::Paths,
    state::Session,
};
use arctic_core::model::{Mono, Path};

/// The limit on the sessions with one peer. Each reload of that peer can leave one draining.
const SESSIONS_MAX: usize = 64;

impl Peer {
    /// Responds to an initiation that has this peer's key. Nothing changes until a packet confirms the handshake.
    pub fn handle_initiation(&mut self, now: Mono, arrival: Path, initiation: Initiation) -> Result<(), Reject> {
        let (theirs, path) = (initiation.hello, self.facts.path_back(arrival)?);
        if initiation.key() != self.facts.key {
            return Err(Reject::Handshake);
        }
        let is_meant = |session: &Session| {
            theirs.receiver.is_none_or(|tag| tag == session.tag)
                && session.peer_tag().is_none_or(|tag| tag == theirs.sender)
        };
        let tag = self.sessions.iter().chain([&self.next]).find(|session| is_meant(session)).map(|session| session.tag);
        let is_elsewhere = match (tag, theirs.receiver) {
            (None, Some(Tag { instance, .. })) if self.is_retired => instance != self.facts.identity.instance,
            (None, Some(Tag { instance, .. })) => self.predecessors.contains(&instance),
            _ => tag == Some(self.next.tag) && (self.is_retired || self.may_be_clone(now, path, theirs)),
        };
        if is_elsewhere {
            return Err(Reject::Elsewhere);
        }
        self.usage.bytes_received += wire_bytes(path, initiation.bytes);
        let (own, mut response) = (self.hello(tag.unwrap_or(self.next.tag), tag.map(|_| theirs.sender)), vec![]);
        let keys = initiation.respond(own, &mut response).ok_or(Reject::Handshake)?;
        if let Some(session) = tag.and_then(|tag| self.session_with(tag)) {
            session.keys.on_responded(Phase { index: own.index, keys, since: now, hello: theirs });
        }
        self.queue(path, response);
        Ok(())
    }

    /// Returns whether an initiation may come from a clone: another process at an unknown address, while the current session
    /// works. It may also be a restart, so this pings the paths. Once they are found silent, a later initiation is accepted.
    fn may_be_clone(&mut self, now: Mono, path: Path, theirs: Hello) -> bool {
        let Some(session) = self.sessions.last_mut() else { return false };
        let is_known = |ip| {
            let in_use = session.paths.open_paths().filter_map(Path::remote);
            in_use.chain(self.facts.addresses.iter().copied()).any(|known| known.ip() == ip)
        };
        let is_expected = theirs.keeps_previous
            || session.paths.is_left()
            || session.peer_tag().is_some_and(|tag| tag.instance == theirs.sender.instance)
            || path.remote().is_some_and(|remote| is_known(remote.ip()));
        !is_expected && session.with_paths(now, &mut self.facts, Paths::ping_working)
    }

    pub(super) fn poll_initiation(&mut self, now: Mono, out: &mut Vec<u8>) -> Option<Transmit> {
        let mut all = self.sessions.iter_mut().chain((!self.is_retired).then_some(&mut self.next));
        let (path, tag, peer) = all.find_map(|s| Some((s.paths.poll_initiation()?, s.tag, s.peer_tag())))?;
        let hello = self.hello(tag, peer);
        let state = Box::new(self.facts.identity.initiate(&self.facts.key, hello, &mut self.facts.rng, out)?);
        self.session_with(tag)?.keys.on_initiated(Attempt { index: hello.index, state, path, at: now });
        Some(path.into())
    }

    /// Makes the session that a handshake has just established the current one.
    pub(super) fn establish(&mut self, now: Mono) {
        let Some(theirs) = self.next.peer else { return };
        let handle = self.next.handle;
        self.facts.remembered = self.remembered();
        let excess = (self.sessions.len() + 1).saturating_sub(SESSIONS_MAX);
        for (at, older) in self.sessions.iter_mut().enumerate() {
            let is_same_process = older.peer_tag().is_some_and(|tag| tag.instance == theirs.sender.instance);
            older.is_over |= !theirs.keeps_previous || is_same_process || at < excess;
        }
        let next = Session::new(now, handle + 1, &mut self.facts);
        self.sessions.push(std::mem::replace(&mut self.next, next));
        self.end_where(now, |session| session.is_over);
    }

    fn session_with(&mut self, tag: Tag) -> Option<&mut Session> {
        self.sessions.iter_mut().chain([&mut self.next]).find(|session| session.tag == tag)
    }

    fn hello(&mut self, sender: Tag, receiver: Option<Tag>) -> Hello {
        let index = loop {
            let index = (u32::from(self.number) << 16) | u32::from(self.facts.rng.u64() as u16);
            if !self.sessions.iter().chain([&self.next]).any(|session| session.keys.has(index)) {
                break index;
            }
        };
        let (identity, keeps_previous) = (&self.facts.identity, !self.predecessors.is_empty());
        Hello { index, sender, receiver, aes: identity.aes, parity: identity.parity, keeps_previous }
    }
}
