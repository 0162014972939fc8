//! Tests of forward error correction between two ends over a simulated path, in virtual time.

use super::*;
use std::collections::BTreeSet;

const DELAY: Duration = Duration::from_millis(20);
const GAME: Duration = Duration::from_micros(500);
const BULK: Duration = Duration::from_micros(40);
const VOICE: Duration = Duration::from_millis(20);
const COOKIE_BYTES: usize = 16;

/// The impairments of a path, which apply in both directions.
#[derive(Clone, Copy, Default)]
struct Path {
    lost_percent: u64,
    /// The number of consecutive datagrams lost in every hundred.
    burst: u64,
    late_percent: u64,
    doubled_percent: u64,
    /// The receiver runs an older release without error correction.
    to_old: bool,
}

#[derive(Debug, Default)]
struct Outcome {
    sent: usize,
    lost: usize,
    repaired: usize,
    /// The longest extra delay of a packet that was lost and recovered from parity.
    latest: Duration,
    sent_bytes: usize,
    plain_bytes: usize,
    /// The number of data messages that the receiver sent, which are loss reports or keepalives.
    answers: usize,
}

impl Outcome {
    fn permille_lost(&self) -> f64 {
        self.lost as f64 / self.sent as f64 * 1000.0
    }

    fn more_bytes(&self) -> f64 {
        self.sent_bytes as f64 / self.plain_bytes as f64 - 1.0
    }
}

struct Stream {
    ends: [Sessions; 2],
    path: Path,
    rng: Rng,
    now: Mono,
    numbers: u64,
    in_flight: BTreeMap<(Mono, u64), (usize, Vec<u8>)>,
    sent_at: Vec<Mono>,
    delivered: BTreeSet<usize>,
    outcome: Outcome,
}

impl Stream {
    fn new(path: Path) -> Self {
        let receiver = if path.to_old { Self::end(1).without_control_messages() } else { Self::end(1) };
        Self::between([Self::end(0), receiver], 0, path)
    }

    fn end(at: u8) -> Sessions {
        sessions(1 + at, 2 - at, Mono::default(), wall(Mono::default()))
    }

    fn between(ends: [Sessions; 2], initiator: u8, path: Path) -> Self {
        let mut stream = Self {
            ends,
            path: Path { to_old: path.to_old, ..Path::default() },
            rng: Rng::from_seed([5; 32]),
            now: Mono::from_ms(1),
            numbers: 0,
            in_flight: BTreeMap::new(),
            sent_at: vec![],
            delivered: BTreeSet::new(),
            outcome: Outcome::default(),
        };
        stream.handshake(initiator);
        stream.path = path;
        stream
    }

    fn handshake(&mut self, initiator: u8) {
        let out = sent(|out| self.ends[usize::from(initiator)].rekey(id(2 - initiator), self.now, out));
        self.post(initiator.into(), out);
        self.pass(self.now + 8 * DELAY);
    }

    fn percent(&mut self, percent: u64) -> bool {
        self.rng.below(100) < percent
    }

    fn post(&mut self, from: usize, out: Vec<Outgoing>) {
        for Outgoing { mut datagram, .. } in out {
            self.numbers += 1;
            let path = self.path;
            if from == 0 {
                self.outcome.sent_bytes += datagram.len();
            } else {
                self.outcome.answers += usize::from(datagram[0] == 4);
            }
            // An older release neither advertises error correction nor reads the advertisement.
            if path.to_old && datagram[0] < 3 {
                let end = datagram.len() - COOKIE_BYTES;
                datagram[end..].fill(0);
            }
            if self.percent(path.lost_percent) || self.numbers % 100 < path.burst {
                continue;
            }
            let late = if self.percent(path.late_percent) { self.rng.below(5000) } else { 0 };
            let copies = 1 + u64::from(self.percent(path.doubled_percent));
            for copy in 0..copies {
                let at = self.now + DELAY + Duration::from_micros(late + 700 * copy);
                self.in_flight.insert((at, 2 * self.numbers + copy), (1 - from, datagram.clone()));
            }
        }
    }

    /// Runs the simulation until the given time.
    fn pass(&mut self, until: Mono) {
        loop {
            let arrival = self.in_flight.first_key_value().map(|((at, _), _)| *at);
            let due = self.ends.iter().filter_map(Sessions::parity_due).min();
            let Some(next) = arrival.into_iter().chain(due).min().filter(|next| *next <= until) else { break };
            self.now = self.now.max(next);
            for from in 0..2 {
                let out = sent(|out| self.ends[from].repair(self.now, out));
                self.post(from, out);
            }
            if arrival.is_some_and(|at| at <= self.now) {
                let (_, (to, datagram)) = self.in_flight.pop_first().unwrap();
                self.arrive(to, &datagram);
            }
        }
        self.now = until;
    }

    fn arrive(&mut self, to: usize, datagram: &[u8]) {
        let from = Way::to(SocketAddr::new(ip(&format!("192.0.2.{}", 2 - to)), 51840));
        let Arrival { packet, answers, .. } = arrive(&mut self.ends[to], from, datagram, self.now);
        if let Some(packet) = packet {
            self.deliver(&packet, false);
        }
        for (peer, packet) in self.ends[to].take_repaired() {
            assert_eq!((to, peer), (1, id(1)));
            self.deliver(&packet, true);
        }
        self.post(to, answers);
    }

    fn deliver(&mut self, packet: &[u8], is_repaired: bool) {
        let packet = &packet[..Header::parse(packet).unwrap().len];
        let number = u32::from_be_bytes(packet[28..32].try_into().unwrap()) as usize;
        assert_eq!(packet, content(number), "the packet must arrive unchanged");
        assert!(self.delivered.insert(number), "packet {number} was delivered twice");
        if is_repaired {
            self.outcome.repaired += 1;
            self.outcome.latest = self.outcome.latest.max(self.now - (self.sent_at[number] + DELAY));
        }
    }

    /// Sends `count` packets from the first end to the second, at intervals of `every`.
    fn send(&mut self, count: usize, every: Duration) {
        for _ in 0..count {
            let number = self.sent_at.len();
            self.sent_at.push(self.now);
            let out = sent(|out| self.ends[0].send(id(2), &content(number), self.now, out));
            self.outcome.plain_bytes += out[0].datagram.len();
            self.post(0, out);
            self.pass(self.now + every);
        }
    }

    /// Sends `learning` packets so that the sender learns the loss rate, then measures the next `count` packets.
    fn measure(mut self, learning: usize, count: usize, every: Duration) -> Outcome {
        self.send(learning, every);
        let first = self.sent_at.len();
        self.outcome = Outcome::default();
        self.send(count, every);
        self.pass(self.now + 10 * DELAY);
        let delivered = self.delivered.range(first..).count();
        Outcome { sent: count, lost: count - delivered, ..self.outcome }
    }
}

fn content(number: usize) -> Vec<u8> {
    let mut data = vec![number as u8; 140 + number % 20];
    data[..4].copy_from_slice(&(number as u32).to_be_bytes());
    udp("10.1.0.2", "10.9.0.2", 5000, 53, &data)
}

#[test]
fn reduces_5_percent_loss_to_1_in_1000_at_2000_packets_per_second() {
    let outcome = Stream::new(Path { lost_percent: 5, ..Path::default() }).measure(1000, 20_000, GAME);
    assert!(outcome.permille_lost() <= 1.0 && outcome.repaired > 750, "{outcome:?}");
    assert!(outcome.latest <= Duration::from_millis(15), "{outcome:?}");
    assert!(outcome.more_bytes() <= 0.25, "{outcome:?}: {}", outcome.more_bytes());
}

#[test]
fn a_loss_free_path_has_no_overhead() {
    let path = Path { late_percent: 20, doubled_percent: 5, ..Path::default() };
    for path in [Path::default(), path] {
        let outcome = Stream::new(path).measure(0, 5000, GAME);
        assert_eq!((outcome.lost, outcome.repaired, outcome.answers), (0, 0, 0), "{outcome:?}");
        assert_eq!(outcome.sent_bytes, outcome.plain_bytes);
    }
}

#[test]
fn the_amount_of_parity_follows_the_loss_rate() {
    for (lost_percent, more_max) in [(1, 0.12), (10, 0.45)] {
        let outcome = Stream::new(Path { lost_percent, ..Path::default() }).measure(2000, 8000, GAME);
        assert!(outcome.permille_lost() <= 1.0, "{outcome:?}");
        assert!(outcome.latest <= Duration::from_millis(15), "{outcome:?}");
        assert!(outcome.more_bytes() <= more_max, "{outcome:?}: {}", outcome.more_bytes());
    }
    let mut stream = Stream::new(Path { lost_percent: 5, ..Path::default() });
    stream.send(2000, GAME);
    stream.path = Path::default();
    stream.send(12_000, GAME);
    let outcome = stream.measure(0, 1000, GAME);
    assert_eq!((outcome.sent_bytes, outcome.answers), (outcome.plain_bytes, 0), "parity must stop when the loss stops");
}

#[test]
fn delivers_packets_once_despite_reordering_duplication_and_burst_loss() {
    let late = Path { lost_percent: 5, late_percent: 20, doubled_percent: 5, ..Path::default() };
    let outcome = Stream::new(late).measure(1000, 8000, GAME);
    assert!(outcome.permille_lost() <= 1.0, "{outcome:?}");
    let outcome = Stream::new(Path { burst: 3, ..Path::default() }).measure(1000, 8000, GAME);
    assert!(outcome.permille_lost() <= 1.0 && outcome.repaired > 150, "{outcome:?}");
}

#[test]
fn a_voice_call_gets_parity_for_each_packet() {
    let outcome = Stream::new(Path { lost_percent: 5, ..Path::default() }).measure(500, 4000, VOICE);
    assert!(outcome.permille_lost() <= 1.0 && outcome.repaired > 150, "{outcome:?}");
    assert!(outcome.latest <= Duration::from_millis(50), "{outcome:?}");
    assert!(outcome.more_bytes() <= 1.1, "{outcome:?}: {}", outcome.more_bytes());
}

#[test]
fn a_bulk_stream_gets_no_parity() {
    let outcome = Stream::new(Path { lost_percent: 5, ..Path::default() }).measure(15_000, 2000, BULK);
    assert_eq!(outcome.sent_bytes, outcome.plain_bytes);
}

#[test]
fn a_peer_of_an_older_release_gets_no_parity() {
    let path = Path { lost_percent: 5, to_old: true, ..Path::default() };
    let outcome = Stream::new(path).measure(0, 5000, GAME);
    assert!(outcome.lost > 150 && outcome.repaired == 0 && outcome.answers == 0, "{outcome:?}");
    assert_eq!(outcome.sent_bytes, outcome.plain_bytes);
}

#[test]
fn parity_works_in_both_directions_with_version_0_2_0_whoever_initiates() {
    for (old, initiator) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let ends =
            [0, 1].map(|at| if at == old { Stream::end(at).without_control_messages() } else { Stream::end(at) });
        let mut stream = Stream::between(ends, initiator, Path::default());
        for _ in 0..12 {
            stream.pass(stream.now + Duration::from_millis(250));
            for end in 0..2 {
                let out = sent(|out| stream.ends[end].tick(stream.now, wall(stream.now), out));
                stream.post(end, out);
            }
        }
        stream.pass(stream.now + 4 * DELAY);
        stream.path.lost_percent = 5;
        let outcome = stream.measure(1000, 4000, GAME);
        assert!(outcome.permille_lost() <= 1.0, "end {old} is old, and end {initiator} initiates: {outcome:?}");
    }
}

#[test]
fn a_forged_mac2_does_not_turn_parity_off() {
    // This path zeroes mac2 between two current ends.
    let path = Path { lost_percent: 5, to_old: true, ..Path::default() };
    let outcome = Stream::between([Stream::end(0), Stream::end(1)], 0, path).measure(1000, 4000, GAME);
    assert!(outcome.permille_lost() <= 1.0, "{outcome:?}");
}

#[test]
fn an_end_without_parity_neither_sends_nor_receives_any() {
    for (off, initiator) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let ends = [0, 1].map(|at| Stream::end(at).with_parity(at != off));
        let outcome =
            Stream::between(ends, initiator, Path { lost_percent: 5, ..Path::default() }).measure(0, 1000, GAME);
        assert!(outcome.lost > 25 && outcome.answers == 0, "{outcome:?}");
        assert_eq!(outcome.sent_bytes, outcome.plain_bytes, "end {off} has no parity, and end {initiator} initiates");
    }
}

#[test]
fn parity_stops_when_the_receiver_restarts_without_it() {
    let lossy = Path { lost_percent: 5, ..Path::default() };
    for initiator in [0, 1] {
        let mut stream = Stream::new(lossy);
        stream.send(1000, GAME);
        stream.pass(stream.now + 4 * DELAY);
        assert!(stream.outcome.repaired > 0);
        stream.ends[1] = sessions(2, 1, stream.now, wall(stream.now)).with_parity(false);
        stream.path = Path::default();
        stream.handshake(initiator);
        stream.path = lossy;
        let outcome = stream.measure(0, 1000, GAME);
        assert!((25..100).contains(&outcome.lost), "{outcome:?}");
        assert_eq!(outcome.sent_bytes, outcome.plain_bytes);
    }
}

#[test]
fn error_correction_continues_across_rekeys() {
    let mut stream = Stream::new(Path { lost_percent: 5, ..Path::default() });
    stream.send(1000, GAME);
    let delivered = stream.delivered.len();
    for _ in 0..20 {
        stream.send(500, GAME);
        let out = sent(|out| stream.ends[0].rekey(id(2), stream.now, out));
        stream.post(0, out);
    }
    let lost = 10_000 - (stream.delivered.len() - delivered);
    assert!(lost <= 60, "{lost} packets were lost");
}
