//! Fuzzes a `kcp` session with decrypted packet payloads while an application uses the session.
//!
//! The `session` target covers headers and encryption, so that an input here does not pay for a key exchange.

use crate::{Target, steps};
use arctic_core::model::Mono;
use arctic_transport::{
    budget::Budget,
    multiplexer::{Duty, Multiplexer, PathId},
    packet::{
        frame::End,
        fuzzing::{NUMBER_MAX, PAYLOAD_MAX_BYTES, frames_round_trip},
    },
};
use std::time::Duration;

pub const TARGET: Target = Target { run, seeds };

/// A fuzz step that gives a decrypted packet to the `kcp` session. Its body is a 64-bit packet number, followed by the
/// frames.
const PACKET: u8 = 0;
/// A fuzz step that advances the time. Its body is a 16-bit number of milliseconds.
const WAIT: u8 = 1;
const OPEN: u8 = 2;
/// A fuzz step in which the application writes to a stream. Its body is an 8-bit stream id, followed by a 16-bit number
/// of bytes.
const WRITE: u8 = 3;
/// A fuzz step in which the application reads from a `kcp` stream. Its body is an 8-bit stream id.
const READ: u8 = 4;
/// A fuzz step in which the application cleanly ends a `kcp` stream. Its body is an 8-bit stream id.
const FINISH: u8 = 5;
/// A fuzz step in which the application drops a `kcp` stream. Its body is an 8-bit stream id.
const DETACH: u8 = 6;
/// A fuzz step that sends a datagram. Its body is an 8-bit flow, followed by a 16-bit number of bytes.
const DATAGRAM: u8 = 7;
/// A fuzz step that chooses the path of later packets, and opens or closes it. Its body is an 8-bit ID and 8 flags.
const PATH: u8 = 8;
const OPERATIONS: u8 = 9;

const ROUND_TRIP: Duration = Duration::from_millis(20);

/// Runs one fuzz input, and returns the number of accepted packets. The input's first byte chooses which end of the
/// session is tested, and the steps follow.
fn run(input: &[u8]) -> usize {
    let Some((end, input)) = input.split_first() else { return 0 };
    let mut host = Host::new(*end);
    steps::split(input, OPERATIONS).for_each(|(operation, body)| drop(host.step(operation, body)));
    host.accepted
}

struct Host {
    path: PathId,
    session: Multiplexer,
    now: Mono,
    accepted: usize,
}

impl Host {
    fn new(end: u8) -> Self {
        let (now, budget, path) = (Mono::from_ms(1000), Budget::for_memory(1 << 30), PathId(0));
        let mut session = Multiplexer::new(now, end.is_multiple_of(2), budget);
        session.open_path(now, path, ROUND_TRIP, true, None);
        session.set_duty(path, Duty { takes_streams: true, takes_datagrams: true, ..Duty::default() });
        Self { path, session, now, accepted: 0 }
    }

    fn change_path(&mut self, [id, flags]: [u8; 2]) {
        let [opens, closes, is_new, is_metered, takes_streams, takes_datagrams, is_suspect] =
            std::array::from_fn(|bit| flags >> bit & 1 == 1);
        self.path = PathId(id % 4);
        if opens {
            self.session.open_path(self.now, self.path, ROUND_TRIP, is_new, None);
        } else if closes {
            self.session.close_path(self.now, self.path);
        }
        self.session.set_duty(
            self.path,
            Duty {
                rank: flags >> 7,
                is_metered,
                takes_streams,
                takes_datagrams,
                takes_copies: takes_streams,
                slots: (id % 2, id / 2 % 2),
                is_suspect,
            },
        );
    }

    /// Runs one fuzz step, and returns the packets that the `kcp` session then sends, each encoded as the body of a
    /// `PACKET` step.
    fn step(&mut self, operation: u8, mut body: &[u8]) -> Vec<Vec<u8>> {
        let stream = |body: &mut &[u8]| u64::from(u8::from_be_bytes(steps::take(body)));
        let amount = |body: &mut &[u8]| u16::from_be_bytes(steps::take(body));
        match operation {
            PACKET => self.receive(u64::from_be_bytes(steps::take(&mut body)).min(NUMBER_MAX), body),
            WAIT => self.now = self.now + Duration::from_millis(amount(&mut body).into()),
            OPEN => _ = self.session.open(self.now),
            DATAGRAM => {
                let flow = stream(&mut body);
                _ = self.session.send_datagram(
                    self.now,
                    &vec![0x45; amount(&mut body).into()],
                    None,
                    flow,
                    flow >= 128,
                    arctic_core::model::TrafficClass::ALL[flow as usize % 3],
                );
            }
            PATH => self.change_path(steps::take(&mut body)),
            WRITE => _ = self.session.write(stream(&mut body), &vec![7; amount(&mut body).into()]),
            READ => _ = self.session.read(self.now, stream(&mut body), 1 << 16, &mut Vec::new()),
            FINISH => _ = self.session.streams.end(stream(&mut body), End::Finished),
            DETACH => self.session.streams.detach(stream(&mut body)),
            _ => unreachable!(),
        }
        if self.session.poll_timeout().is_some_and(|due| due <= self.now) {
            self.session.handle_timeout(self.now);
        }
        let (mut sent, mut payload) = (vec![], vec![]);
        while let Some((_, number)) = self.session.poll_packet(self.now, &mut payload) {
            assert!(payload.len() <= PAYLOAD_MAX_BYTES, "the session sends a packet that is too large");
            assert!(frames_round_trip(&payload), "the session sends frames that its peer cannot decode");
            sent.push(steps::numbered(number, &payload));
        }
        while self.session.poll_event().is_some() {}
        self.session.take_datagrams(|_, _| {});
        sent
    }

    fn receive(&mut self, number: u64, payload: &[u8]) {
        let (is_well_formed, path) = (frames_round_trip(payload), self.path);
        if !self.session.is_fresh(path, number) {
            return;
        }
        let state =
            |session: &Multiplexer| (session.poll_timeout(), session.streams.count(), session.largest_received(path));
        self.session.mark_next(number.is_multiple_of(3));
        let before = state(&self.session);
        if self.session.receive(self.now, path, number, payload).is_ok() {
            assert!(is_well_formed);
            assert!(!self.session.is_fresh(path, number), "an accepted packet can be replayed");
            self.accepted += 1;
        } else {
            assert!(self.session.is_fresh(path, number), "a rejected packet has used up its number");
            assert_eq!((state(&self.session), self.session.poll_event()), (before, None));
        }
    }
}

/// Builds starting inputs for the fuzzer by recording what each end of a real `kcp` exchange does and receives, with
/// and without a lost packet.
fn seeds() -> Vec<Vec<u8>> {
    let streams: [Action; 10] = [
        (0, OPEN, &[]),
        (0, WRITE, &[0, 0, 40]),
        (0, WRITE, &[0, 0, 90]),
        (1, READ, &[0]),
        (1, WRITE, &[0, 0, 60]),
        (0, FINISH, &[0]),
        (1, FINISH, &[0]),
        (0, READ, &[0]),
        (1, DETACH, &[0]),
        (0, DETACH, &[0]),
    ];
    // Enough of these are lost to start their parity. The first is split.
    let datagrams: Vec<Action> =
        [(0, DATAGRAM, &[1u8, 5, 0][..])].into_iter().chain([(0, DATAGRAM, &[1u8, 0, 9][..]); 70]).collect();
    let mut seeds = record(&datagrams, |packet| packet % 5 == 0);
    // A CROWDED frame, and a COPY of a DATAGRAM frame from packet 5 of path 0.
    seeds.push([vec![0], steps::join([(PACKET, [&[0; 8][..], &[20, 19, 5, 0, 16, 1, 0x45]].concat())])].concat());
    // A DATAGRAM frame without parity, the two PIECE frames of a datagram in the wrong order, and a LATEST frame.
    let frames = [16, 1, 0x45, 21, 1, 1, 5, 0, 21, 1, 0, 6, 0x45, 22, 0];
    seeds.push([vec![0], steps::join([(PACKET, [&[0; 8][..], &frames].concat())])].concat());
    for lost in 0..4 {
        seeds.extend(record(&streams, |packet| packet == lost));
    }
    seeds
}

/// The side that takes a step, the step's operation, and its body.
type Action = (usize, u8, &'static [u8]);

fn record(actions: &[Action], is_lost: impl Fn(u32) -> bool) -> Vec<Vec<u8>> {
    let ends = [0, 1];
    let (mut hosts, mut recorded, mut packets) = (ends.map(Host::new), [vec![], vec![]], 0);
    for &action in actions {
        let mut pending: Vec<_> = [action, (0, WAIT, &[0, 6]), (1, WAIT, &[0, 6])]
            .map(|(side, operation, body)| (side, operation, body.to_vec()))
            .into();
        while !pending.is_empty() {
            let (side, operation, body) = pending.remove(0);
            // MTU probes are left out, because they would fill most of the seed with padding.
            let sent = hosts[side].step(operation, &body);
            for packet in sent.into_iter().filter(|packet| packet.len() < PAYLOAD_MAX_BYTES / 2) {
                packets += 1;
                if !is_lost(packets) {
                    pending.push((1 - side, PACKET, packet));
                }
            }
            recorded[side].push((operation, body));
        }
    }
    // Only the first steps of an input are read, so the end of a long exchange is a seed of its own.
    let tail = recorded[1].rchunks_exact(steps::STEPS_MAX).next().map(|tail| (ends[1], tail.to_vec()));
    ends.into_iter()
        .zip(recorded)
        .chain(tail)
        .map(|(end, recorded)| [vec![end], steps::join(recorded)].concat())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_hold_protected_repair_datagram_and_fragment_frames() {
        let seeds = seeds();
        let packets =
            || seeds.iter().flat_map(|seed| steps::split(&seed[1..], OPERATIONS)).filter(|step| step.0 == PACKET);
        for kind in 14..=17 {
            assert!(packets().any(|(_, body)| body[8] == kind), "{kind}");
        }
    }
}
