//! Runs a bulk transfer by `kcp` over a link in virtual time, with a small echo beside it.

use crate::{
    Link,
    cubic::Cubic,
    host::{Host, mono},
    path::{Conditions, Path, Verdict},
    random::SplitMix,
};
use arctic_transport::kcp::{Multiplexer, Progress, SavedRate, frame::StreamId};
use std::{collections::VecDeque, sync::LazyLock, time::Duration};

/// The share of a full packet that is payload with TCP, which is the best that a rival can do.
pub(crate) const TCP_PAYLOAD: f64 = 1448.0 / 1500.0;
const ECHO_BYTES: usize = 100;
const ECHO_EVERY_NS: u64 = 100_000_000;
const ECHO_STREAM: StreamId = 0;
/// The time for which a new session is idle, as it is between an agent's start and its first flow.
const IDLE: Duration = Duration::from_secs(3);

/// The bytes that the bulk stream repeats. The length is prime, so that misplaced data cannot match by alignment.
pub(crate) static CONTENT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut random = SplitMix(1);
    (0..262_139).map(|_| random.next() as u8).collect()
});

/// What happened during one call of [`Transfer::run`].
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// The payload that the receiver read, in Mbit/s.
    pub mbps: f64,
    /// The payload as a share of the most that TCP could deliver, given the link's capacity, loss and cross traffic.
    pub share: f64,
    /// The bytes that the sender put on the link for each byte of payload.
    pub sent_per_byte: f64,
    /// The competing CUBIC flow's share of the link's capacity.
    pub cubic_share: f64,
    /// The time by which each echo exceeded the link's RTT, in ascending order.
    added_delays: Vec<Duration>,
}

impl Outcome {
    /// Returns a percentile of the delay that the echo gained, or `Duration::MAX` if no echo returned.
    pub fn added_delay(&self, percentile: usize) -> Duration {
        let index = (self.added_delays.len() * percentile / 100).min(self.added_delays.len().saturating_sub(1));
        self.added_delays.get(index).copied().unwrap_or(Duration::MAX)
    }
}

pub struct Transfer {
    link: Link,
    now: u64,
    /// The time at which the link's trace started.
    start: u64,
    down: Path,
    up: Path,
    sender: Host,
    receiver: Host,
    cubic: Option<Cubic>,
    /// Whether the sender's application has data for the bulk stream.
    pub is_sending: bool,
    stream: StreamId,
    /// The bytes that were written to the current stream and read from it, and those read from all streams.
    written: usize,
    read: usize,
    read_in_all: usize,
    next_echo: u64,
    /// The send times of the echoes that have not returned, and the bytes of the oldest that have.
    echoes: VecDeque<u64>,
    echoed: usize,
    added_delays: Vec<Duration>,
    buffer: Vec<u8>,
}

impl Transfer {
    /// Returns a transfer that is about to start in a session that knows nothing of the link but its RTT.
    pub fn new(link: &Link, seed: u64) -> Transfer {
        Transfer::resumed(link, seed, None)
    }

    /// Returns a transfer whose sender has saved a rate in an earlier session.
    pub fn resumed(link: &Link, seed: u64, saved: Option<SavedRate>) -> Transfer {
        let host = |is_sender, saved, seed| Host::new(0, is_sender, handshake_rtt(link, seed), saved, seed);
        let mut transfer = Transfer {
            link: link.clone(),
            now: 0,
            start: 0,
            down: Path::new(link.down, seed),
            up: Path::new(link.up, !seed),
            sender: host(true, saved, seed),
            receiver: host(false, None, !seed),
            cubic: None,
            is_sending: false,
            stream: ECHO_STREAM + 1,
            written: 0,
            read_in_all: 0,
            read: 0,
            next_echo: 0,
            echoes: VecDeque::new(),
            echoed: 0,
            added_delays: vec![],
            buffer: vec![],
        };
        transfer.sender.multiplexer.open(mono(0));
        transfer.run(IDLE);
        transfer.set_link(link);
        transfer.next_stream();
        transfer
    }

    /// Starts the next bulk transfer in the same session, and abandons the current one.
    pub fn next_stream(&mut self) {
        self.sender.multiplexer.detach(self.stream);
        self.receiver.multiplexer.detach(self.stream);
        self.stream = self.sender.multiplexer.open(mono(self.now)).expect("the session is open");
        (self.written, self.read, self.is_sending) = (0, 0, true);
    }

    /// Changes the link under the running transfer, and starts its trace.
    pub fn set_link(&mut self, link: &Link) {
        (self.link, self.start) = (link.clone(), self.now);
        self.down.set(self.now, link.down);
        self.down.set_trace(self.now, link.trace.clone());
        self.up.set(self.now, link.up);
    }

    /// Makes both hosts busy. Other programs keep them from running for up to `longest` at a time, and afterwards they
    /// catch up at only about 150 Mbit/s.
    pub fn set_stalls(&mut self, longest: Duration) {
        for host in [&mut self.sender, &mut self.receiver] {
            (host.longest_stall, host.batch_max) = (longest, 3);
        }
    }

    /// Starts a CUBIC flow that shares the direction of the transfer.
    pub fn start_cubic(&mut self) {
        self.cubic.insert(Cubic::new(self.link.rtt())).run(self.now, &mut self.down);
    }

    pub fn sender(&mut self) -> &mut Multiplexer {
        &mut self.sender.multiplexer
    }

    /// Advances the virtual time.
    ///
    /// # Panics
    ///
    /// Panics if the receiver reads a byte that differs from the one that was sent.
    pub fn run(&mut self, time: Duration) -> Outcome {
        let before = self.totals();
        let end = self.now + time.as_nanos() as u64;
        let (mut sender_due, mut receiver_due) = (self.now, self.now);
        while self.now < end {
            if sender_due.min(self.next_echo) <= self.now {
                self.run_sender();
            }
            if receiver_due <= self.now {
                self.run_receiver();
            }
            if let Some(cubic) = &mut self.cubic {
                cubic.run(self.now, &mut self.down);
            }
            (sender_due, receiver_due) = (self.sender.due_ns(self.now), self.receiver.due_ns(self.now));
            let cubic_due = self.cubic.as_ref().and_then(Cubic::due_ns).unwrap_or(end);
            self.now = sender_due.min(receiver_due).min(self.next_echo).min(cubic_due).min(end);
        }
        let after = self.totals();
        let [read, sent, capacity, cross, cubic] = std::array::from_fn(|n| after[n] - before[n]);
        let mut added_delays = std::mem::take(&mut self.added_delays);
        added_delays.sort();
        Outcome {
            mbps: read * 8e-6 / time.as_secs_f64(),
            share: read / ((capacity - cross) * (1.0 - self.link.down.mean_loss()) * TCP_PAYLOAD),
            sent_per_byte: sent / read,
            cubic_share: cubic / capacity,
            added_delays,
        }
    }

    fn totals(&self) -> [f64; 5] {
        [
            self.read_in_all as f64,
            self.sender.sent_bytes as f64,
            self.link.capacity_bytes(Duration::from_nanos(self.now - self.start)),
            self.down.counters().cross_bytes as f64,
            self.cubic.as_ref().map_or(0, |cubic| cubic.delivered_bytes) as f64,
        ]
    }

    fn run_sender(&mut self) {
        let now = self.now;
        self.sender.receive(now);
        if self.next_echo <= now {
            self.next_echo = now + ECHO_EVERY_NS;
            self.sender.multiplexer.write(ECHO_STREAM, &[0; ECHO_BYTES]);
            self.echoes.push_back(now);
        }
        self.buffer.clear();
        self.sender.multiplexer.read(mono(now), ECHO_STREAM, usize::MAX, &mut self.buffer);
        self.echoed += self.buffer.len();
        for sent_at in self.echoes.drain(..self.echoed / ECHO_BYTES) {
            self.added_delays.push(Duration::from_nanos(now - sent_at).saturating_sub(self.link.rtt()));
        }
        self.echoed %= ECHO_BYTES;
        // The application refills the send buffer after every batch of packets.
        const BATCH: usize = 64;
        loop {
            while self.is_sending
                && let Progress::Moved(bytes) =
                    self.sender.multiplexer.write(self.stream, &CONTENT[self.written % CONTENT.len()..])
            {
                self.written += bytes;
            }
            if !(0..BATCH).all(|_| self.sender.send(now, &mut self.down, &mut self.receiver)) {
                return;
            }
        }
    }

    fn run_receiver(&mut self) {
        let now = self.now;
        self.receiver.receive(now);
        let session = &mut self.receiver.multiplexer;
        self.buffer.clear();
        session.read(mono(now), ECHO_STREAM, usize::MAX, &mut self.buffer);
        session.write(ECHO_STREAM, &self.buffer);
        loop {
            let expected = &CONTENT[self.read % CONTENT.len()..];
            self.buffer.clear();
            let Progress::Moved(bytes) = session.read(mono(now), self.stream, expected.len(), &mut self.buffer) else {
                break;
            };
            assert!(self.buffer == expected[..bytes], "{}: wrong data after {} bytes", self.link.name, self.read);
            self.read += bytes;
            self.read_in_all += bytes;
        }
        while self.receiver.send(now, &mut self.up, &mut self.sender) {}
    }
}

/// Returns the RTT that a handshake measures, with its share of jitter.
pub(crate) fn handshake_rtt(link: &Link, seed: u64) -> Duration {
    const HANDSHAKE_BYTES: usize = 150;
    let cross = |now, conditions: Conditions, seed| {
        let lossless = Conditions { loss: 0.0, burst: None, cross_traffic: None, ..conditions };
        match Path::new(lossless, seed).offer(now, HANDSHAKE_BYTES) {
            Verdict::Deliver { at_ns } => at_ns,
            Verdict::Drop(reason) => panic!("{}: the link drops a handshake: {reason:?}", link.name),
        }
    };
    Duration::from_nanos(cross(cross(0, link.down, seed), link.up, !seed))
}
