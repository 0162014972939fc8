//! Two model ends, their agents and kernels, and a path with a delay. It checks the rules that hold at every moment.

use crate::inline::{
    early_acks::{
        Conditions, Connection, Loss, OPENING_BYTES, Outputs, Verdict,
        model::{Behaviour, ModelEnd, Sent, State},
    },
    segment::{RST, SYN, Segment, Seq},
};
use arctic_core::{
    model::{Doubt, Mono, Rng},
    wire::inline::{Notice, Pin},
};
use bytes::Bytes;
use std::{collections::VecDeque, time::Duration};

pub(super) const STEP: Duration = Duration::from_millis(5);
/// The bytes that a stream takes in one step, and the most that it has under way or unread.
const STREAM_STEP_BYTES: usize = 20_000;
const STREAM_WINDOW_BYTES: usize = 400_000;

enum Message {
    /// A packet in the session, with its agent's doubt.
    Carried(Sent, Option<Doubt>),
    OnWire(Sent),
    Notice(Notice),
}

#[derive(Default)]
pub(super) struct Sink {
    pub delivered: Vec<Sent>,
    pub sent: Vec<Sent>,
    notices: Vec<Notice>,
}

impl Outputs for Sink {
    fn deliver(&mut self, segment: &Segment<'_>) {
        self.delivered.push(Sent::of(segment));
    }

    fn send(&mut self, segment: &Segment<'_>) {
        self.sent.push(Sent::of(segment));
    }

    fn tell(&mut self, notice: Notice) {
        self.notices.push(notice);
    }
}

/// The stream of one burst.
struct Stream {
    burst: u32,
    forward: VecDeque<(Mono, Vec<u8>)>,
    backward: VecDeque<(Mono, Vec<u8>)>,
    is_accepted: bool,
}

pub(super) struct Host {
    pub end: ModelEnd,
    /// The state in the agent, or `None` while no agent runs.
    pub agent: Option<Connection>,
    pub is_stopping: bool,
    pub may_hold: bool,
    /// The kernel's record that the agent holds acknowledged bytes.
    pub is_recorded: bool,
    pub losses: Vec<Loss>,
    /// The bytes that the program reads in each step.
    pub reads: usize,
    /// The number of segments that have reached the end while it was told more than the other end had.
    pub early_acks: usize,
    /// The number of packets that its agent has sent through the session.
    pub packets: usize,
    stream: Option<Stream>,
    /// When the agent learns that the stream which it feeds has ended.
    feeding_ends_at: Option<Mono>,
    inbox: VecDeque<(Mono, Message)>,
    highest_ack: Option<Seq>,
    /// The end of the widest window that the end has announced. Conntrack finds a segment beyond it invalid.
    widest_edge: Option<Seq>,
}

pub(super) struct World {
    pub now: Mono,
    pub hosts: [Host; 2],
    pub delay: Duration,
    /// The share of packets that the path loses, and of those that are lost between an agent and its end, in thousandths.
    pub path_loss: u64,
    pub local_loss: u64,
    pub is_cut: bool,
    /// Whether an agent has come or gone. Packets then take two ways, which can reorder them.
    is_disturbed: bool,
    /// Whether late segments of an earlier connection may arrive.
    is_reused: bool,
    rng: Rng,
}

impl World {
    pub(super) fn new(rng: Rng, [client, server]: [Behaviour; 2], delay: Duration) -> Self {
        let now = Mono::default();
        let hosts = [ModelEnd::connect(now, client), ModelEnd::listen(server)].map(|end| Host {
            end,
            agent: Some(Connection::default()),
            is_stopping: false,
            may_hold: true,
            is_recorded: false,
            losses: vec![],
            reads: usize::MAX,
            early_acks: 0,
            packets: 0,
            stream: None,
            feeding_ends_at: None,
            inbox: VecDeque::new(),
            highest_ack: None,
            widest_edge: None,
        });
        Self {
            now,
            hosts,
            delay,
            path_loss: 0,
            local_loss: 0,
            is_cut: false,
            is_disturbed: false,
            is_reused: false,
            rng,
        }
    }

    /// Opens a new connection with the same ports.
    pub(super) fn reconnect(&mut self, [client, server]: [Behaviour; 2]) {
        for (host, end) in self.hosts.iter_mut().zip([ModelEnd::connect(self.now, client), ModelEnd::listen(server)]) {
            host.end = end;
            host.highest_ack = None;
        }
        self.is_reused = true;
        self.is_disturbed = true;
    }

    pub(super) fn crash(&mut self, at: usize) {
        self.hosts[at].agent = None;
        self.hosts[at].is_stopping = false;
        self.is_disturbed = true;
        self.drop_stream(at);
        self.hosts[1 - at].stream = None;
    }

    pub(super) fn start(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let is_lost = host.is_recorded;
        host.agent.get_or_insert_with(|| if is_lost { Connection::lost(self.now) } else { Connection::default() });
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    /// Returns whether the condition was met in time.
    pub(super) fn run_until(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> bool {
        let deadline = self.now + limit;
        while !is_done(self) && self.now < deadline {
            self.step();
        }
        is_done(self)
    }

    pub(super) fn pin(&self, at: usize) -> Pin {
        self.hosts[at].agent.as_ref().map_or(Pin::Free, Connection::pin)
    }

    fn step(&mut self) {
        self.now = self.now + STEP;
        for at in 0..2 {
            while let Some((_, message)) = self.hosts[at].inbox.pop_front_if(|(due, _)| *due <= self.now) {
                self.receive(at, message);
            }
            let host = &mut self.hosts[at];
            host.end.read_up_to(self.now, host.reads);

            self.read_streams(at);
            // An agent and its end exchange segments much faster than the path does.
            for _ in 0..3 {
                while let Some(sent) = self.hosts[at].end.poll(self.now) {
                    self.leave(at, sent);
                }
                self.poll_agent(at);
            }
            self.write_streams(at);
            self.check(at);
        }
    }

    fn is_session_up(&self) -> bool {
        !self.is_cut && self.hosts.iter().all(|host| host.agent.is_some())
    }

    fn is_carried(&self) -> bool {
        self.hosts.iter().all(|host| host.agent.is_some() && !host.is_stopping)
    }

    fn is_lost(&mut self, thousandths: u64) -> bool {
        self.rng.below(1000) < thousandths
    }

    pub(super) fn with_agent<T>(
        &mut self,
        at: usize,
        work: impl FnOnce(&mut Connection, Mono, &mut Sink) -> T,
    ) -> Option<T> {
        let mut sink = Sink::default();
        let result = work(self.hosts[at].agent.as_mut()?, self.now, &mut sink);
        sink.delivered.iter().for_each(|sent| self.deliver(at, sent));
        sink.sent.into_iter().for_each(|sent| self.carry(at, sent));
        sink.notices.into_iter().for_each(|notice| self.transmit(at, Message::Notice(notice)));
        Some(result)
    }

    fn transmit(&mut self, from: usize, message: Message) {
        if !self.is_cut && !self.is_lost(self.path_loss) {
            self.hosts[1 - from].inbox.push_back((self.now + self.delay, message));
        }
    }

    fn carry(&mut self, from: usize, sent: Sent) {
        self.hosts[from].packets += 1;
        let doubt = self.hosts[from].agent.as_ref().and_then(Connection::own_doubt);
        self.transmit(from, Message::Carried(sent, doubt));
    }

    fn leave(&mut self, at: usize, sent: Sent) {
        let host = &mut self.hosts[at];
        if !sent.head.has(RST) && !sent.head.is_opening() {
            let edge = host.end.edge();
            host.widest_edge = Some(host.widest_edge.map_or(edge, |widest| widest.later(edge)));
        }
        if self.is_lost(self.local_loss) {
            return;
        }
        if !self.is_carried() && self.pin(at) == Pin::Free {
            self.is_disturbed = true;
            return if !self.hosts[at].is_recorded {
                self.transmit(at, Message::OnWire(sent))
            };
        }

        let may_hold = self.hosts[at].may_hold && self.is_carried();
        // The agent may keep the buffer of every other segment, and must copy the others.
        let buffer = Bytes::copy_from_slice(sent.segment().data);
        let is_shared = buffer.len().is_multiple_of(2);
        let segment = Segment { data: &buffer, buffer: is_shared.then_some(&buffer), ..sent.segment() };
        let verdict = self.with_agent(at, |agent, now, out| agent.handle_leaving(now, &segment, may_hold, out));
        if verdict != Some(Verdict::Taken) {
            self.carry(at, sent);
        }
    }

    fn receive(&mut self, at: usize, message: Message) {
        match message {
            Message::OnWire(_) if self.hosts[at].is_recorded && self.hosts[at].agent.is_none() => {}
            Message::OnWire(sent) => self.deliver(at, &sent),
            Message::Notice(notice) => _ = self.with_agent(at, |agent, now, out| agent.handle_notice(now, notice, out)),
            Message::Carried(sent, doubt) => {
                let verdict =
                    self.with_agent(at, |agent, now, out| agent.handle_arriving(now, &sent.segment(), doubt, out));
                if verdict == Some(Verdict::Pass) {
                    self.deliver(at, &sent);
                }
            }
        }
    }

    fn deliver(&mut self, at: usize, sent: &Sent) {
        if self.is_lost(self.local_loss) {
            return;
        }
        let other_has = self.hosts[1 - at].end.received + usize::from(self.hosts[1 - at].end.has_fin);
        let host = &mut self.hosts[at];
        if !sent.head.has(SYN | RST) && !self.is_disturbed {
            let highest = host.highest_ack.replace(sent.head.ack);
            assert!(highest.is_none_or(|highest| !highest.is_after(sent.head.ack)), "an ACK goes backwards");
        }
        if !sent.head.has(SYN | RST) && !self.is_reused {
            assert!(
                host.widest_edge.is_none_or(|edge| !sent.head.seq.is_after(edge)),
                "a segment is beyond the window"
            );
        }

        host.end.handle(self.now, &sent.segment());
        host.early_acks += usize::from(host.end.acknowledged > other_has);
    }

    fn poll_agent(&mut self, at: usize) {
        let conditions = Conditions {
            may_hold: self.hosts[at].may_hold && self.is_carried(),
            is_heard: self.is_session_up(),
            must_end: self.hosts[at].is_stopping,
            round_trip: 2 * self.delay,
        };
        let Some(result) = self.with_agent(at, |agent, now, out| agent.poll(now, conditions, out)) else { return };

        let pin = self.pin(at);
        let host = &mut self.hosts[at];
        host.losses.extend(result.err());
        let leaves_record = host.agent.as_mut().is_some_and(Connection::take_untold_loss) && host.is_stopping;
        host.is_recorded = pin == Pin::Held || leaves_record;
        host.agent.iter_mut().for_each(Connection::handle_recorded);
        if leaves_record || pin == Pin::Free && host.is_stopping && self.hosts[1 - at].stream.is_none() {
            self.crash(at);
        }
    }

    fn drop_stream(&mut self, from: usize) {
        if self.hosts[from].stream.take().is_some_and(|stream| stream.is_accepted) {
            self.hosts[1 - from].feeding_ends_at = Some(self.now + self.delay);
        }
    }

    fn write_streams(&mut self, at: usize) {
        let burst = self.hosts[at].agent.as_ref().and_then(Connection::burst);
        if self.hosts[at].stream.as_ref().is_some_and(|stream| Some(stream.burst) != burst) {
            self.drop_stream(at);
        }
        if !self.is_session_up() {
            return;
        }

        let due = self.now + self.delay;
        let [host, other] = self.hosts.get_disjoint_mut([at, 1 - at]).unwrap();
        let agent = host.agent.as_mut().unwrap();
        if let Some((stream, progress)) =
            other.stream.as_mut().filter(|s| s.is_accepted).zip(agent.unwritten_progress())
        {
            stream.backward.push_back((due, std::mem::take(progress)));
        }

        let Some(burst) = burst else { return };
        let stream = host.stream.get_or_insert_with(|| {
            agent.restart_stream();
            Stream { burst, forward: VecDeque::new(), backward: VecDeque::new(), is_accepted: false }
        });
        let unread: usize = stream.forward.iter().map(|(_, bytes)| bytes.len()).sum();
        let mut room = STREAM_STEP_BYTES.min(STREAM_WINDOW_BYTES - unread);
        while let Some(bytes) = agent.unwritten().filter(|_| room > 0) {
            let part = bytes[..bytes.len().min(room)].to_vec();
            room -= part.len();
            agent.handle_written(part.len());
            stream.forward.push_back((due, part));
        }
    }

    fn read_streams(&mut self, at: usize) {
        if self.is_cut {
            return;
        }
        if self.hosts[at].feeding_ends_at.take_if(|due| *due <= self.now).is_some() {
            self.with_agent(at, Connection::stop_feeding);
        }

        let now = self.now;
        let [host, other] = self.hosts.get_disjoint_mut([at, 1 - at]).unwrap();
        let Some(agent) = &mut host.agent else { return };
        while let Some((_, bytes)) = host.stream.as_mut().and_then(|s| s.backward.pop_front_if(|(due, _)| *due <= now))
        {
            agent.handle_progress(now, &bytes);
        }

        let Some(stream) = &mut other.stream else { return };
        if !stream.is_accepted
            && let Some((_, opening)) = stream.forward.pop_front_if(|(due, _)| *due <= now)
        {
            assert_eq!(opening.len(), OPENING_BYTES);
            agent.start_feeding(now, &opening).unwrap();
            stream.is_accepted = true;
            host.feeding_ends_at = None;
        }
        while stream.is_accepted
            && let Some((_, bytes)) = stream.forward.pop_front_if(|(due, _)| *due <= now && agent.wants_stream())
        {
            agent.handle_stream(now, bytes.into()).unwrap();
        }
        if stream.is_accepted && !agent.is_feeding() {
            other.stream = None;
        }
    }

    fn check(&self, at: usize) {
        let (host, other) = (&self.hosts[at], &self.hosts[1 - at].end);
        assert!(!host.end.is_fin_acknowledged() || other.has_fin, "a FIN was acknowledged before it had arrived");
        assert!(!other.has_fin || other.received == host.end.written, "a cut transfer looks complete");

        let is_owed = host.end.acknowledged.min(host.end.written) > other.received;
        let is_over = [&host.end, other].iter().any(|end| end.state == State::Reset);
        assert!(!is_owed || host.is_recorded || is_over, "bytes were acknowledged early without a record");
    }
}
