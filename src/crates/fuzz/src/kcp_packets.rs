//! Fuzzes a `kcp` session with decrypted packet payloads while an application uses the session.
//!
//! The `kcp_handshakes` target covers headers and encryption, so that an input here does not pay for a key exchange.

use crate::{Target, steps};
use arctic_core::model::Mono;
use arctic_transport::{
    Role,
    budget::Budget,
    kcp::{
        Multiplexer, PathId,
        frame::End,
        fuzzing::{NUMBER_MAX, PAYLOAD_MAX_BYTES, frames_round_trip, is_fresh},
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
const OPERATIONS: u8 = 7;

const ROLES: [Role; 2] = [Role::Source, Role::Exit];

/// Runs one fuzz input, and returns the number of accepted packets. The input's first byte chooses which end of the
/// session is tested, and the steps follow.
fn run(input: &[u8]) -> usize {
    let Some((role, input)) = input.split_first() else { return 0 };
    let mut host = Host::new(ROLES[usize::from(role % 2)]);
    steps::split(input, OPERATIONS).for_each(|(operation, body)| drop(host.step(operation, body)));
    host.accepted
}

struct Host {
    role: Role,
    session: Multiplexer,
    now: Mono,
    accepted: usize,
}

impl Host {
    fn new(role: Role) -> Self {
        let now = Mono::from_ms(1000);
        let mut session = Multiplexer::new(now, role, Duration::from_millis(20), None, Budget::for_memory(1 << 30));
        session.set_long_groups(true);
        Self { role, session, now, accepted: 0 }
    }

    /// Runs one fuzz step, and returns the packets that the `kcp` session then sends, each encoded as the body of a
    /// `PACKET` step.
    fn step(&mut self, operation: u8, mut body: &[u8]) -> Vec<Vec<u8>> {
        let stream = |body: &mut &[u8]| u64::from(u8::from_be_bytes(steps::take(body)));
        let amount = |body: &mut &[u8]| u16::from_be_bytes(steps::take(body));
        match operation {
            PACKET => self.receive(u64::from_be_bytes(steps::take(&mut body)).min(NUMBER_MAX), body),
            WAIT => self.now = self.now + Duration::from_millis(amount(&mut body).into()),
            OPEN if self.role == Role::Source => _ = self.session.open(self.now),
            OPEN => {}
            WRITE => _ = self.session.write(stream(&mut body), &vec![7; amount(&mut body).into()]),
            READ => _ = self.session.read(self.now, stream(&mut body), 1 << 16, &mut Vec::new()),
            FINISH => _ = self.session.end(stream(&mut body), End::Finished),
            DETACH => self.session.detach(stream(&mut body)),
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
        sent
    }

    fn receive(&mut self, number: u64, payload: &[u8]) {
        let is_well_formed = frames_round_trip(payload);
        if !is_fresh(&self.session, number) {
            return;
        }
        let state = |session: &Multiplexer| {
            (session.poll_timeout(), session.stream_count(), session.largest_received(PathId::BASE))
        };
        let before = state(&self.session);
        if self.session.receive(self.now, PathId::BASE, number, payload).is_ok() {
            assert!(is_well_formed);
            assert!(!is_fresh(&self.session, number), "an accepted packet can be replayed");
            self.accepted += 1;
        } else {
            assert!(is_fresh(&self.session, number), "a rejected packet has used up its number");
            assert_eq!((state(&self.session), self.session.poll_event()), (before, None));
        }
    }
}

/// Builds starting inputs for the fuzzer by recording what each end of a real `kcp` exchange does and receives, with
/// and without a lost packet.
fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![];
    for lost_packet in [None, Some(1), Some(2), Some(3)] {
        let mut hosts = ROLES.map(Host::new);
        let mut recorded = [vec![], vec![]];
        let mut packets = 0;
        let actions: [(usize, u8, &[u8]); 10] = [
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
        for action in actions {
            let mut pending: Vec<_> = [action, (0, WAIT, &[0, 6]), (1, WAIT, &[0, 6])]
                .map(|(side, operation, body)| (side, operation, body.to_vec()))
                .into();
            while !pending.is_empty() {
                let (side, operation, body) = pending.remove(0);
                // MTU probes are left out, because they would fill most of the seed with padding.
                let sent = hosts[side].step(operation, &body);
                for packet in sent.into_iter().filter(|packet| packet.len() < PAYLOAD_MAX_BYTES / 2) {
                    packets += 1;
                    if lost_packet != Some(packets) {
                        pending.push((1 - side, PACKET, packet));
                    }
                }
                recorded[side].push((operation, body));
            }
        }
        seeds.extend((0..).zip(recorded).map(|(role, recorded)| [vec![role], steps::join(recorded)].concat()));
    }
    seeds
}
