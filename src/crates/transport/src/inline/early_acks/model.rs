//! A model of one end of a TCP connection, for the tests of early ACKs and for the simulator.
//!
//! It is as strict as Linux about sequence numbers, timestamps and resets, and it checks every byte that it receives. It has a
//! fixed congestion window, and repairs a loss only after a timeout.

use crate::inline::segment::{ACK, Announced, FIN, Head, RST, SYN, Segment, Seq, Stamps};
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

const MSS: usize = 1000;
const TIMEOUT_MIN: Duration = Duration::from_millis(200);
const TIMEOUT_DOUBLINGS_MAX: u32 = 6;

/// A segment that owns its data.
#[derive(Debug, Clone)]
pub struct Sent {
    pub head: Head,
    pub announced: Announced,
    pub data: Vec<u8>,
}

impl Sent {
    pub fn of(segment: &Segment<'_>) -> Self {
        Self { head: segment.head, announced: segment.announced, data: segment.data.to_vec() }
    }

    pub fn segment(&self) -> Segment<'_> {
        Segment { announced: self.announced, ..Segment::new(self.head, &self.data) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Listening,
    Connecting,
    Accepting,
    Open,
    Reset,
}

/// What an end is to do.
#[derive(Debug, Clone, Copy)]
pub struct Behaviour {
    pub initial_seq: Seq,
    pub buffer_bytes: usize,
    /// Both ends must have the same one.
    pub window_scale: u8,
    pub congestion_window: usize,
    /// The most data in one segment, which is more than the MSS with offloads.
    pub segment_bytes: usize,
}

pub struct ModelEnd {
    pub state: State,
    pub behaviour: Behaviour,
    outbox: VecDeque<Sent>,

    /// The bytes that the program has written, and whether it has closed its direction after them.
    pub written: usize,
    pub is_closed: bool,
    /// These count from the first byte of data, and the FIN counts as one more.
    pub acknowledged: usize,
    sent: usize,
    highest_sent: usize,
    pub peer_window: usize,
    timeouts: u32,
    timeout_at: Option<Mono>,

    peer_initial_seq: Seq,
    peer_stamp: Seq,
    pub received: usize,
    pub read: usize,
    pub has_fin: bool,
    /// The number of ACKs that have arrived.
    pub acks: usize,
}

fn byte_at(seq: Seq) -> u8 {
    (seq.0.wrapping_mul(2_654_435_761) >> 24) as u8
}

impl ModelEnd {
    pub fn listen(behaviour: Behaviour) -> Self {
        Self {
            state: State::Listening,
            behaviour,
            outbox: VecDeque::new(),
            written: 0,
            is_closed: false,
            acknowledged: 0,
            sent: 0,
            highest_sent: 0,
            peer_window: 0,
            timeouts: 0,
            timeout_at: None,
            peer_initial_seq: Seq::default(),
            peer_stamp: Seq::default(),
            received: 0,
            read: 0,
            has_fin: false,
            acks: 0,
        }
    }

    pub fn connect(now: Mono, behaviour: Behaviour) -> Self {
        Self { state: State::Connecting, timeout_at: Some(now), ..Self::listen(behaviour) }
    }

    /// Returns whether the other end has acknowledged everything, including the FIN.
    pub fn is_fin_acknowledged(&self) -> bool {
        self.acknowledged > self.written
    }

    /// Returns whether the program has read to the end of the file.
    pub fn has_read_all(&self) -> bool {
        self.has_fin && self.read == self.received
    }

    pub fn read_up_to(&mut self, now: Mono, bytes: usize) {
        let was_narrow = self.window() < self.behaviour.buffer_bytes / 2;
        self.read = self.received.min(self.read.saturating_add(bytes));
        if self.state == State::Open && was_narrow && self.window() >= self.behaviour.buffer_bytes / 2 {
            self.acknowledge(now);
        }
    }

    pub fn abort(&mut self, now: Mono) {
        self.send(now, self.seq_at(self.highest_sent), RST | ACK, 0);
        self.state = State::Reset;
    }

    pub fn send_keepalive(&mut self, now: Mono) {
        self.send(now, self.seq_at(self.acknowledged) - 1, ACK, 0);
    }

    fn seq_at(&self, offset: usize) -> Seq {
        self.behaviour.initial_seq + 1 + offset
    }

    fn expected(&self) -> Seq {
        self.peer_initial_seq + 1 + self.received + usize::from(self.has_fin)
    }

    fn window(&self) -> usize {
        self.behaviour.buffer_bytes - (self.received - self.read)
    }

    /// Returns the first sequence number beyond the receive window.
    pub fn edge(&self) -> Seq {
        self.expected() + self.window()
    }

    fn send(&mut self, now: Mono, seq: Seq, flags: u8, bytes: usize) {
        let window = if flags & SYN == 0 { self.window() >> self.behaviour.window_scale } else { self.window() };
        // The clock wraps around a few seconds after the start.
        let own = Seq(u32::MAX - 3000) + now.since_start().as_millis() as usize;
        let head = Head {
            seq,
            ack: self.expected(),
            flags,
            window: window.try_into().unwrap_or(u16::MAX),
            stamps: Some(Stamps { own, echo: self.peer_stamp }),
            hop_limit: 64,
            packet_data_max: bytes.min(MSS) as u16,
            ..Head::default()
        };
        let announced = Announced { mss: Some(MSS as u16), window_scale: Some(self.behaviour.window_scale) };
        self.outbox.push_back(Sent { head, announced, data: (0..bytes).map(|at| byte_at(seq + at)).collect() });
    }

    fn acknowledge(&mut self, now: Mono) {
        self.send(now, self.seq_at(self.highest_sent.min(self.acknowledged + self.peer_window)), ACK, 0);
    }

    fn refuse(&mut self, head: &Head) {
        if head.has(ACK) && !head.has(RST) {
            let head = Head { seq: head.ack, flags: RST, hop_limit: 64, ..Head::default() };
            self.outbox.push_back(Sent::of(&Segment::new(head, &[])));
        }
    }

    pub fn handle(&mut self, now: Mono, segment: &Segment<'_>) {
        let head = &segment.head;
        let is_for_syn = head.has(ACK) && head.ack == self.seq_at(0);
        match self.state {
            State::Listening if head.is_opening() => self.handle_syn(now, head, State::Accepting),
            State::Connecting if is_for_syn && head.has(SYN) => self.handle_syn(now, head, State::Open),
            State::Connecting if is_for_syn => {}
            State::Listening | State::Connecting | State::Reset => self.refuse(head),
            State::Accepting | State::Open => self.handle_synchronized(now, segment),
        }
    }

    fn handle_syn(&mut self, now: Mono, head: &Head, next: State) {
        self.state = next;
        self.peer_initial_seq = head.seq;
        self.peer_stamp = head.stamps.unwrap_or_default().own;
        self.peer_window = head.window.into();
        self.timeouts = 0;
        self.timeout_at = (next == State::Accepting).then_some(now);
        if next == State::Open {
            self.acknowledge(now);
        }
    }

    fn handle_synchronized(&mut self, now: Mono, segment: &Segment<'_>) {
        let head = &segment.head;
        let edge = self.edge();
        if head.has(RST) {
            if head.seq == self.expected() {
                self.state = State::Reset;
            } else if head.seq.is_within(self.expected(), edge) {
                self.acknowledge(now);
            }
            return;
        }

        let stamp = head.stamps.map_or(self.peer_stamp, |stamps| stamps.own);
        let is_outside = self.expected().is_after(segment.end()) || head.seq.is_after(edge);
        if head.has(SYN) || is_outside || self.peer_stamp.is_after(stamp) {
            return self.acknowledge(now);
        }
        if !head.seq.is_after(self.expected()) {
            self.peer_stamp = stamp;
        }

        self.handle_ack(head);
        if !segment.is_bare_ack() {
            self.take_data(segment);
            self.acknowledge(now);
        }
    }

    fn handle_ack(&mut self, head: &Head) {
        assert!(!head.ack.is_after(self.seq_at(self.highest_sent)), "an ACK covers bytes that were never sent");
        if self.seq_at(self.acknowledged).is_after(head.ack) {
            return;
        }

        let more = head.ack.beyond(self.seq_at(self.acknowledged));
        let was_closed = self.peer_window == 0;
        self.acks += 1;
        self.acknowledged += more;
        self.sent = self.sent.max(self.acknowledged);
        self.peer_window = usize::from(head.window) << self.behaviour.window_scale;
        if more > 0 || self.state == State::Accepting || (was_closed && self.peer_window > 0) {
            self.state = State::Open;
            self.timeouts = 0;
            self.timeout_at = None;
        }
    }

    fn take_data(&mut self, segment: &Segment<'_>) {
        let seq = segment.head.seq;
        assert!(segment.data.iter().enumerate().all(|(at, byte)| *byte == byte_at(seq + at)), "a byte was changed");
        if seq.is_after(self.expected()) || self.has_fin {
            return;
        }

        let data_end = seq + segment.data.len();
        self.received += data_end.beyond(self.expected()).min(self.window());
        self.has_fin = segment.head.has(FIN) && data_end == self.expected();
    }

    /// Returns the next segment that the end sends.
    pub fn poll(&mut self, now: Mono) -> Option<Sent> {
        if self.timeout_at.take_if(|at| *at <= now).is_some() {
            self.handle_timeout(now);
        }
        if self.state == State::Open && self.outbox.is_empty() {
            self.send_data(now);
        }

        let is_waiting = match self.state {
            State::Connecting | State::Accepting => true,
            State::Open => self.acknowledged < self.written + usize::from(self.is_closed),
            State::Listening | State::Reset => false,
        };
        if is_waiting {
            self.timeout_at.get_or_insert(now + TIMEOUT_MIN * (1 << self.timeouts.min(TIMEOUT_DOUBLINGS_MAX)));
        }
        self.outbox.pop_front()
    }

    fn handle_timeout(&mut self, now: Mono) {
        self.timeouts += 1;
        self.sent = self.acknowledged;
        match self.state {
            State::Connecting => self.send(now, self.behaviour.initial_seq, SYN, 0),
            State::Accepting => self.send(now, self.behaviour.initial_seq, SYN | ACK, 0),
            State::Open if self.peer_window == 0 => self.send_keepalive(now),
            State::Open | State::Listening | State::Reset => {}
        }
    }

    fn send_data(&mut self, now: Mono) {
        let edge = self.acknowledged + self.peer_window.min(self.behaviour.congestion_window);
        let bytes = self.written.min(edge).saturating_sub(self.sent).min(self.behaviour.segment_bytes);
        let has_fin = self.is_closed && self.sent + bytes == self.written && self.sent + bytes < edge;
        if bytes == 0 && !has_fin {
            return;
        }

        self.send(now, self.seq_at(self.sent), if has_fin { ACK | FIN } else { ACK }, bytes);
        self.sent += bytes + usize::from(has_fin);
        self.highest_sent = self.highest_sent.max(self.sent);
    }
}
