//! A model of a TCP connection between the two sites. It delivers a prefix of what was written, late and in any pieces.

use arctic_core::model::{Mono, Rng};
use std::{collections::VecDeque, time::Duration};

/// The bytes that may be under way in one direction.
const WINDOW_BYTES: usize = 200_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Both ends learn that the connection has failed.
    Reset,
    /// One end learns that, and the other hears nothing more.
    ResetAtOneEnd,
    /// Nothing arrives any more.
    Silence,
    /// Nothing arrives at one end any more.
    SilenceAtOneEnd,
    /// Nothing arrives for several seconds. The data then arrives after all, perhaps after the session has retransmitted it.
    Pause,
}

impl Fault {
    pub(crate) const ALL: [Self; 5] =
        [Self::Reset, Self::ResetAtOneEnd, Self::Silence, Self::SilenceAtOneEnd, Self::Pause];
}

/// The direction towards one end.
#[derive(Default)]
struct Pipe {
    /// The pieces under way, each with the time of its arrival. An empty one is the sender's close.
    pieces: VecDeque<(Mono, Vec<u8>)>,
    paused_until: Mono,
    is_silent: bool,
    is_reset: bool,
}

pub(crate) struct Connection {
    delay: Duration,
    /// The direction towards each host.
    pipes: [Pipe; 2],
}

/// The connection has failed, or the other end has closed it.
pub(crate) struct Ended;

impl Connection {
    pub(crate) fn new(delay: Duration) -> Self {
        Self { delay, pipes: Default::default() }
    }

    pub(crate) fn has_room(&self, from: usize) -> bool {
        self.pipes[1 - from].pieces.iter().map(|(_, piece)| piece.len()).sum::<usize>() < WINDOW_BYTES
    }

    pub(crate) fn write(&mut self, now: Mono, from: usize, bytes: &[u8]) {
        self.pipes[1 - from].pieces.push_back((now + self.delay, bytes.to_vec()));
    }

    pub(crate) fn close(&mut self, now: Mono, from: usize) {
        self.write(now, from, &[]);
    }

    /// Returns at most `max` bytes that have arrived at a host.
    pub(crate) fn read(&mut self, now: Mono, at: usize, max: usize) -> Result<Vec<u8>, Ended> {
        let pipe = &mut self.pipes[at];
        if pipe.is_reset {
            return Err(Ended);
        }

        let is_open = !pipe.is_silent && now >= pipe.paused_until;
        let Some((_, piece)) = pipe.pieces.front_mut().filter(|(arrives, _)| is_open && *arrives <= now) else {
            return Ok(vec![]);
        };
        if piece.is_empty() {
            return Err(Ended);
        }

        let bytes = piece.drain(..max.min(piece.len())).collect();
        if piece.is_empty() {
            pipe.pieces.pop_front();
        }
        Ok(bytes)
    }

    pub(crate) fn disturb(&mut self, now: Mono, fault: Fault, rng: &mut Rng) {
        let one_end = rng.below(2) as usize;
        for (end, pipe) in self.pipes.iter_mut().enumerate() {
            match fault {
                Fault::Reset => pipe.is_reset = true,
                Fault::ResetAtOneEnd if end == one_end => pipe.is_reset = true,
                Fault::Silence | Fault::ResetAtOneEnd => pipe.is_silent = true,
                Fault::SilenceAtOneEnd => pipe.is_silent |= end == one_end,
                Fault::Pause => pipe.paused_until = now + Duration::from_millis(rng.below(6000)),
            }
        }
    }
}
