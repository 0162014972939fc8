//! Checks that the IP tunnel accepts no replay, reuses no nonce, and neither accepts nor amplifies unauthenticated
//! datagrams (T1-T4 in simulation.md §4). It observes only which datagrams were sent, which arrived, and whether they
//! were accepted.

use super::peer::{PEERS, PORT};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

/// The minimum size of the IP tunnel's replay window, in message counters below the highest one received (invariant
/// T1).
const WINDOW_MIN: u64 = 2048;

/// The type of an IP tunnel datagram, according to its header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Initiation,
    Response,
    Cookie,
    /// An IP tunnel data message, with the receiver's session index and the message counter.
    Data(u32, u64),
    Other,
}

impl Kind {
    pub fn of(datagram: &[u8]) -> Self {
        let number = |at: usize| datagram.get(at..at + 4).and_then(|b| b.try_into().ok()).map(u32::from_le_bytes);
        let counter = datagram.get(8..16).and_then(|b| b.try_into().ok()).map(u64::from_le_bytes);
        match (datagram.first(), datagram.len(), number(4), counter) {
            (Some(1), 148, ..) => Self::Initiation,
            (Some(2), 92, ..) => Self::Response,
            (Some(3), 64, ..) => Self::Cookie,
            (Some(4), 32.., Some(number), Some(counter)) => Self::Data(number, counter),
            _ => Self::Other,
        }
    }

    fn ephemeral(self, datagram: &[u8]) -> Option<[u8; 32]> {
        let at = match self {
            Self::Initiation => 8,
            Self::Response => 12,
            _ => return None,
        };
        datagram.get(at..at + 32)?.try_into().ok()
    }
}

/// A datagram that arrived at a peer, and whether the peer rejected it.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    pub at: usize,
    pub from: SocketAddr,
    /// The datagram's index in the list of all datagrams that were sent.
    pub record: usize,
    /// The peer that originally sent the datagram.
    pub sender: usize,
    pub kind: Kind,
    pub bytes: usize,
    /// Whether the datagram was altered in transit.
    pub is_changed: bool,
    pub was_refused: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sent {
    pub to: SocketAddr,
    pub kind: Kind,
    pub bytes: usize,
}

type Broken = Result<(), (&'static str, String)>;

pub fn require(invariant: &'static str, holds: bool, what: impl FnOnce() -> String) -> Broken {
    if holds { Ok(()) } else { Err((invariant, what())) }
}

#[derive(Debug, Default)]
pub struct Witness {
    /// The peer that has, or once had, each address.
    pub owner: BTreeMap<IpAddr, usize>,
    /// For each pair of peers, the addresses that the first peer was told to use for the second.
    pub announced: BTreeMap<(usize, usize), Vec<IpAddr>>,
    /// For each pair of peers, the address from which the first last accepted a tunnel datagram of the second.
    heard: BTreeMap<(usize, usize), SocketAddr>,
    /// Every message counter that a peer has encrypted with, kept to detect nonce reuse. Each entry is the sender, its
    /// restart count, the receiver's session index and the counter.
    sealed: BTreeSet<(usize, u32, u32, u64)>,
    /// The ephemeral public keys of all tunnel handshakes so far. A repeated key is a violation, because fresh
    /// ephemeral keys are what makes each session key new.
    ephemerals: BTreeSet<[u8; 32]>,
    opened: BTreeSet<(usize, u32, u64)>,
    highest: BTreeMap<(usize, u32), u64>,
    /// For each tunnel session, the counter of a data message that was rejected although it was not a replay. Such a
    /// rejection is correct only if the session has expired, so the receiver must accept no further message of that
    /// session.
    missed: BTreeMap<(usize, u32), u64>,
    /// The IP tunnel handshake messages that were accepted, each with the receiver and the receiver's restart count.
    accepted_handshakes: BTreeSet<(usize, u32, usize)>,
    lives: [u32; PEERS],
    /// The tunnel datagrams that a peer has accepted, as indices into the list of all datagrams that were sent.
    pub taken: BTreeSet<usize>,
    pub handshakes: u64,
    pub moves: u64,
}

impl Witness {
    /// Notes that a peer has restarted and lost its IP tunnel sessions.
    pub fn restarted(&mut self, at: usize) {
        self.lives[at] += 1;
        self.heard.retain(|(who, _), _| *who != at);
    }

    /// Checks the IP tunnel's invariants for a datagram that has arrived at a peer. `out` holds everything that the
    /// peer sent in response.
    pub fn arrival(&mut self, arrival: Arrival, out: &[Sent]) -> Broken {
        let Arrival { at, from, kind, .. } = arrival;
        let talks = out.iter().any(|sent| matches!(sent.kind, Kind::Data(..)));
        let is_taken = !arrival.was_refused
            && match kind {
                Kind::Data(..) => true,
                Kind::Response => talks,
                _ => false,
            };
        if arrival.was_refused {
            require("T3", out.is_empty(), || format!("n{} responded to a {kind:?} that it rejected: {out:?}", at + 1))?;
        }
        if is_taken {
            require("T3", !arrival.is_changed, || {
                format!("n{} accepted a {kind:?} that was altered in transit", at + 1)
            })?;
            self.taken.insert(arrival.record);
            let before = self.heard.insert((at, arrival.sender), from);
            self.moves += u64::from(before.is_some_and(|before| before != from));
        } else {
            let answered: usize = out.iter().map(|sent| sent.bytes).sum();
            let is_small = answered <= arrival.bytes && out.iter().all(|sent| sent.to == from);
            require("T4", is_small, || {
                format!("n{} responds to {} unauthenticated bytes with {out:?}", at + 1, arrival.bytes)
            })?;
        }
        match kind {
            Kind::Data(number, counter) => self.data_arrived(&arrival, number, counter)?,
            Kind::Initiation if out.iter().any(|sent| sent.kind == Kind::Response) => {
                self.handshake_accepted(&arrival)?
            }
            Kind::Response if is_taken => self.handshake_accepted(&arrival)?,
            _ => {}
        }
        Ok(())
    }

    fn data_arrived(&mut self, arrival: &Arrival, number: u32, counter: u64) -> Broken {
        let session = (arrival.at, number);
        if !arrival.was_refused {
            let is_new = self.opened.insert((arrival.at, number, counter));
            require("T1", is_new, || format!("n{} accepted counter {counter} twice under one key", arrival.at + 1))?;
            if let Some(missed) = self.missed.get(&session) {
                return Err((
                    "T1",
                    format!("n{} rejected the fresh counter {missed} under a key that it still uses", arrival.at + 1),
                ));
            }
            let highest = self.highest.entry(session).or_default();
            *highest = counter.max(*highest);
        } else if !arrival.is_changed
            && !self.opened.contains(&(arrival.at, number, counter))
            && self.highest.get(&session).is_some_and(|highest| counter + WINDOW_MIN > *highest)
        {
            // The rejection is correct only if the key has expired, in which case nothing more may be accepted under
            // it.
            self.missed.insert(session, counter);
        }
        Ok(())
    }

    fn handshake_accepted(&mut self, arrival: &Arrival) -> Broken {
        self.handshakes += 1;
        let is_new = self.accepted_handshakes.insert((arrival.at, self.lives[arrival.at], arrival.record));
        require("T1", is_new, || format!("n{} accepted the same {:?} twice", arrival.at + 1, arrival.kind))
    }

    /// Checks that a tunnel datagram that a peer has sent reuses no ephemeral key or counter, and goes to the right
    /// address. If it responds to a received datagram, `answers` is the source address of the received one.
    pub fn sent(&mut self, from: usize, sent: Sent, datagram: &[u8], answers: Option<SocketAddr>) -> Broken {
        let to = sent.to;
        if let Some(ephemeral) = sent.kind.ephemeral(datagram) {
            let is_new = self.ephemerals.insert(ephemeral);
            require("T2", is_new, || format!("n{} reused an ephemeral key", from + 1))?;
        }
        if matches!(sent.kind, Kind::Response | Kind::Cookie) {
            return require("T4", answers == Some(to), || {
                format!("n{} responds to a datagram from {answers:?} by sending to {to}", from + 1)
            });
        }
        let Some(other) = self.owner.get(&to.ip()).copied().filter(|other| *other != from) else {
            return Err(("T3", format!("n{} sends a {:?} to {to}, where no peer ever was", from + 1, sent.kind)));
        };
        let announced = self
            .announced
            .get(&(from, other))
            .is_some_and(|announced| announced.contains(&to.ip()) && to.port() == PORT);
        let heard = self.heard.get(&(from, other)).copied();
        // A search for a path sends initiations to the announced addresses. Packets follow only after a response.
        require("T3", heard == Some(to) || (announced && sent.kind == Kind::Initiation), || {
            format!("n{} sends a {:?} to {to}, but last received from n{} at {heard:?}", from + 1, sent.kind, other + 1)
        })?;
        let Kind::Data(number, counter) = sent.kind else { return Ok(()) };
        let is_new = self.sealed.insert((from, self.lives[from], number, counter));
        require("T2", is_new, || format!("n{} encrypted with counter {counter} twice under one key", from + 1))
    }
}
