//! The programs at the two ends of a flow. Each writes bytes that depend on their offset, and checks all that it reads.

use super::pick;
use arctic_core::model::{Mono, Rng};
use arctic_transport::{
    multiplexer::{Multiplexer, Progress},
    packet::frame::{End, StreamId},
};
use std::time::Duration;

/// What both ends of a flow do. Each array has an entry for each host.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub ticket: u64,
    lengths: [u64; 2],
    /// The most bytes that are written at one tick.
    paces: [u64; 2],
    /// The host that resets the connection after its last byte, instead of closing its direction.
    pub aborter: Option<usize>,
}

impl Plan {
    pub(crate) fn draw(ticket: u64, rng: &mut Rng) -> Self {
        let lengths = [(); 2].map(|()| pick(rng, &[0, 2000, 300_000, 1_000_000])).map(|most| rng.below(most + 1));
        let paces = [(); 2].map(|()| pick(rng, &[1500, 4000, 100_000]));
        Self { ticket, lengths, paces, aborter: pick(rng, &[None, None, None, Some(0), Some(1)]) }
    }

    fn byte(&self, writer: usize, offset: u64) -> u8 {
        let unique = (self.ticket << 33 | (writer as u64) << 32 | offset).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        ((unique ^ unique >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 56) as u8
    }

    fn end(&self, writer: usize) -> End {
        if self.aborter == Some(writer) { End::Cut } else { End::Finished }
    }
}

/// How a flow has ended for one program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Closed,
    /// It has aborted the flow, or has read all data up to the other program's abort.
    Aborted,
    Reset,
}

pub(crate) struct Program {
    pub plan: Plan,
    host: usize,
    written: u64,
    has_ended: bool,
    read: u64,
    reads_from: Mono,
}

impl Program {
    pub(crate) fn new(plan: Plan, host: usize) -> Self {
        Self { plan, host, written: 0, has_ended: false, read: 0, reads_from: Mono::default() }
    }

    /// Returns how the flow has ended, once the program is done with its stream.
    pub(crate) fn tick(&mut self, now: Mono, session: &mut Multiplexer, id: StreamId, rng: &mut Rng) -> Option<Ending> {
        self.write(session, id);
        if rng.below(1500) == 0 {
            self.reads_from = now + Duration::from_millis(rng.below(8000));
        }
        if now < self.reads_from {
            return None;
        }

        let last = self.read(now, session, id);
        let is_delivered = self.has_ended && session.streams.is_delivered(id);
        let aborts = self.plan.aborter == Some(self.host);
        match last {
            Progress::Ended(End::Cut) => Some(Ending::Aborted),
            _ if is_delivered && aborts => Some(Ending::Aborted),
            Progress::Ended(End::Finished) if is_delivered => Some(Ending::Closed),
            _ => session.streams.is_reset(id).then_some(Ending::Reset),
        }
    }

    fn write(&mut self, session: &mut Multiplexer, id: StreamId) {
        let Plan { lengths, paces, .. } = self.plan;
        if self.written < lengths[self.host] && session.write(id, &[]) == Progress::Moved(0) {
            let offsets = self.written..lengths[self.host].min(self.written + paces[self.host]);
            let data = Vec::from_iter(offsets.map(|offset| self.plan.byte(self.host, offset)));
            if let Progress::Moved(length) = session.write(id, &data) {
                self.written += length as u64;
            }
        }
        if self.written == lengths[self.host] && !self.has_ended {
            self.has_ended = session.streams.end(id, self.plan.end(self.host)) == Progress::Moved(0);
        }
    }

    /// Reads and checks all that has arrived, and returns why there is no more.
    fn read(&mut self, now: Mono, session: &mut Multiplexer, id: StreamId) -> Progress {
        let writer = 1 - self.host;
        let ticket = self.plan.ticket;
        let mut bytes = vec![];
        let last = loop {
            match session.read(now, id, 1 << 16, &mut bytes) {
                Progress::Moved(_) => {}
                last => break last,
            }
        };

        for byte in bytes {
            let is_right = self.read < self.plan.lengths[writer] && byte == self.plan.byte(writer, self.read);
            assert!(is_right, "flow {ticket} has a wrong byte at offset {} from host {writer}", self.read);
            self.read += 1;
        }
        if let Progress::Ended(end) = last {
            let expected = (self.plan.lengths[writer], self.plan.end(writer));
            assert_eq!((self.read, end), expected, "flow {ticket} has a wrong end from host {writer}");
        }
        last
    }
}
