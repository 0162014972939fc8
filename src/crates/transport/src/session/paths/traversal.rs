//! Opens a direct path between two hosts behind NAT. Each learns the public address of a spare port from the relay and
//! announces it, and both then challenge each other's at the same time.

use super::{Alarm, Context, Paths, RELAYED, RETRY, SLOTS, search::is_other_host, validation::Purpose};
use crate::session::{Event, Note, Transmit};
use arctic_core::{
    model::{LocalPort, Mono, Path},
    routing::is_private_or_link_local,
};
use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// The hop limit of the first challenge. It opens this host's NAT, but does not reach the peer's. A Linux NAT that
/// receives a packet before its own host has sent one would give that host another port.
const OPENING_HOP_LIMIT: u8 = 2;
/// The number of ordinary challenges that follow.
const CHALLENGES: u32 = 3;
/// A spare port that has not helped is replaced when it is half as old as its search, within these bounds.
const SPARE_LIFE_MIN: Duration = Duration::from_secs(6);
const SPARE_LIFE_MAX: Duration = Duration::from_secs(20);

#[derive(Clone, Copy)]
struct Spare {
    number: u64,
    since: Mono,
    /// The public IPv4 and IPv6 address.
    observed: [Option<SocketAddr>; 2],
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Done,
    Open,
    /// Waits until the peer has received this end's public addresses, which makes it open its own NAT.
    Wait,
    Challenge {
        at: Mono,
        left: u32,
    },
}

#[derive(Default)]
pub(super) struct Traversal {
    spares: [Option<Spare>; SLOTS as usize],
    step: Step,
    /// The relay that was working at the last review.
    relay: Option<Path>,
}

impl Traversal {
    pub(crate) fn start(&mut self) {
        self.step = Step::Open;
    }

    pub(crate) fn observed(&self) -> impl Iterator<Item = SocketAddr> {
        self.spares.iter().flatten().flat_map(|spare| spare.observed).flatten()
    }

    /// Returns the spare port of a slot, and creates one if there is none or the old one has failed for too long. `failing_for`
    /// is the age of the search, if no path through the slot works.
    pub(crate) fn spare(&mut self, cx: &mut Context<'_>, slot: u8, failing_for: Option<Duration>) -> LocalPort {
        // While a relay works, ports are replaced ever more rarely, because each new port starts another attempt at NAT
        // traversal.
        let longest = if self.relay.is_some() { Duration::MAX } else { SPARE_LIFE_MAX };
        let spare = &mut self.spares[usize::from(slot)];
        let is_spent = |spare: &mut Spare| {
            failing_for.is_some_and(|age| (cx.now - spare.since).min(age) >= (age / 2).clamp(SPARE_LIFE_MIN, longest))
        };
        spare.take_if(is_spent);
        let new = || Spare { number: cx.facts.rng.u64(), since: cx.now, observed: [None; 2] };
        LocalPort::Spare(spare.get_or_insert_with(new).number)
    }
}

impl Paths {
    pub(crate) fn on_observed(&mut self, number: u64, address: SocketAddr) {
        let spare = self.traversal.spares.iter_mut().flatten().find(|spare| spare.number == number);
        if spare.is_some_and(|spare| spare.observed[usize::from(address.is_ipv6())].replace(address) != Some(address)) {
            self.traversal.start();
            self.review_soon();
        }
    }

    pub(super) fn traverse(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm) {
        let relay = self.get(RELAYED).filter(|known| known.works(cx.now)).map(|known| known.path);
        if std::mem::replace(&mut self.traversal.relay, relay) != relay && relay.is_some() {
            self.traversal.start();
        }
        match self.traversal.step {
            Step::Open => {
                (0..SLOTS).for_each(|slot| self.ask_relay(cx, slot));
                self.challenge_through_nat(cx, Some(OPENING_HOP_LIMIT));
                self.traversal.step = Step::Wait;
            }
            Step::Challenge { at, left } if alarm.is_due(at) => {
                self.challenge_through_nat(cx, None);
                self.traversal.step =
                    if left > 1 { Step::Challenge { at: cx.now + RETRY, left: left - 1 } } else { Step::Done };
                alarm.ring_in(RETRY);
            }
            _ => {}
        }
        if self.traversal.step == Step::Wait && self.delivered_version == self.own.version {
            self.traversal.step = Step::Challenge { at: cx.now + RETRY, left: CHALLENGES };
            alarm.ring_in(RETRY);
        }
    }

    /// Returns the paths through NAT that a round of the search should challenge. It also asks the relay again for the spare
    /// port's public address, which may have changed.
    pub(super) fn candidates_through_nat(&mut self, cx: &mut Context<'_>, slot: u8) -> Vec<Path> {
        self.ask_relay(cx, slot);
        if self.traversal.step == Step::Done { self.paths_through_nat(cx, slot) } else { vec![] }
    }

    fn ask_relay(&mut self, cx: &mut Context<'_>, slot: u8) {
        if let Some(Path::Relayed { relay }) = self.traversal.relay.filter(|_| self.lacks(cx.now, slot))
            && let LocalPort::Spare(spare) = self.traversal.spare(cx, slot, None)
        {
            cx.facts.events.push_back(Event::Note { to: relay, note: Note::Observe { slot, spare } });
        }
    }

    fn challenge_through_nat(&mut self, cx: &mut Context<'_>, hop_limit: Option<u8>) {
        for slot in 0..SLOTS {
            for path in self.paths_through_nat(cx, slot) {
                self.challenge(cx, Transmit { hop_limit, ..path.into() }, Purpose::Search);
            }
        }
    }

    fn paths_through_nat(&self, cx: &Context<'_>, slot: u8) -> Vec<Path> {
        let Some(Spare { number, observed, .. }) = self.traversal.spares[usize::from(slot)] else {
            return vec![];
        };
        // The peer must not be able to direct challenges into this host's private network.
        let fits = |ip: IpAddr| {
            let own = observed[usize::from(ip.is_ipv6())];
            is_other_host(ip)
                && own.is_some_and(|own| is_private_or_link_local(own.ip()) || !is_private_or_link_local(ip))
        };
        let remotes = self.peer.observed.iter().filter(|remote| fits(remote.ip()) && self.lacks(cx.now, slot));
        remotes.filter_map(|remote| cx.facts.path(slot, LocalPort::Spare(number), *remote)).collect()
    }
}
