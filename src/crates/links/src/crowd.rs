//! Runs several senders through one bottleneck in virtual time, as when branches send to a head office.

use crate::{
    Link,
    bbr::Bbr,
    host::{Host, TIMER_NS, mono},
    path::Path,
    random::SplitMix,
    transfer::{CONTENT, TCP_PAYLOAD, handshake_rtt},
};
use arctic_transport::kcp::{Progress, UplinkLoad, frame::StreamId};
use std::{fmt, sync::Arc, time::Duration};

/// The time before the first transfer, in which the sessions that exist already are idle.
const IDLE: Duration = Duration::from_secs(2);
/// The time between the start of the last transfer and the start of the measurement, and the least number of RTTs in it.
/// Those are RTTs with a full queue.
const SETTLING: Duration = Duration::from_secs(8);
const SETTLING_RTTS: u32 = 16;

/// The loss of Linux's BBR as a share of the model's. With 2, 3 and 6 flows on a link of 12 Mbit/s and 60 ms with a queue
/// of 30 ms, Linux loses 5, 9 and 13 %, and the model 8, 14 and 18 %.
const LINUX_LOSS_SHARE: f64 = 0.6;

/// Senders that each have one endless transfer in the direction `down` of a link.
#[derive(Debug, Clone, PartialEq)]
pub struct Crowd {
    pub link: Link,
    pub senders: u32,
    /// The time over which the starts of the transfers are spread.
    pub stagger: Duration,
    /// Whether a session begins only with its transfer, so that a late one has never seen the path without a queue.
    pub connects_late: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sender {
    /// A session whose receiver says nothing about its other senders, as a released agent does.
    Kcp,
    /// A session with a receiver of this release.
    Session,
    /// The same on a host whose other programs often keep it from running.
    BusySession,
    Bbr,
}

#[derive(Debug, Clone)]
pub struct CrowdOutcome {
    /// The share of all packets that the bottleneck's queue or policer dropped.
    pub loss: f64,
    /// Each sender's payload, as a share of the most that TCP could deliver over the link.
    pub shares: Vec<f64>,
    /// How often a session lowered its path MTU, including the time before the measurement.
    pub mtu_reductions: u32,
}

impl CrowdOutcome {
    pub fn share(&self) -> f64 {
        self.shares.iter().sum()
    }

    /// Returns what the slowest sender got, divided by an equal share.
    pub fn fairness(&self) -> f64 {
        self.shares.iter().copied().fold(f64::MAX, f64::min) * self.shares.len() as f64 / self.share()
    }

    /// Returns the most that `kcp` may lose where BBR has this outcome. The goal is twice the loss of Linux's BBR plus
    /// four points.
    pub fn loss_allowed(&self) -> f64 {
        2.0 * LINUX_LOSS_SHARE * self.loss + 0.04
    }
}

impl Crowd {
    /// Measures for `time` once all transfers have settled. The senders take the `kinds` in turn.
    pub fn run(&self, kinds: &[Sender], seed: u64, time: Duration) -> CrowdOutcome {
        let Crowd { link, senders, stagger, connects_late } = self;
        let members = (0..*senders).zip(kinds.iter().cycle()).map(|(n, &kind)| {
            let start = (IDLE + *stagger * n / *senders).as_nanos() as u64;
            Member { kind, start, due: if kind != Sender::Bbr && !connects_late { 0 } else { start }, flow: None }
        });
        let (down, up) = (Path::new(link.down, seed), Path::new(link.up, !seed));
        let mut run = Run {
            link,
            down,
            up,
            members: members.collect(),
            uplink: Arc::default(),
            random: SplitMix(seed),
            mtu_reductions: 0,
        };
        run.down.set_trace(0, link.trace.clone());
        let full_rtt = link.rtt() + time_to_send(link, link.down.queue_limit_bytes().unwrap_or(0));
        let from = IDLE + *stagger + SETTLING.max(full_rtt * SETTLING_RTTS);
        run.until(from);
        let before: Vec<f64> = run.members.iter().map(Member::payload).collect();
        std::mem::take(run.down.counters_mut());
        run.until(from + time);
        let counters = run.down.counters();
        let capacity = link.capacity_bytes(from + time) - link.capacity_bytes(from) - counters.cross_bytes as f64;
        let usable = capacity * (1.0 - link.down.mean_loss()) * TCP_PAYLOAD;
        CrowdOutcome {
            loss: (counters.dropped_queue_full + counters.dropped_policed) as f64 / counters.offered as f64,
            shares: run
                .members
                .iter()
                .zip(before)
                .map(|(member, before)| (member.payload() - before) / usable)
                .collect(),
            mtu_reductions: run.mtu_reductions,
        }
    }
}

impl fmt::Display for Crowd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Crowd { link, senders, .. }, verb) = (self, if self.connects_late { "connect" } else { "start" });
        write!(f, "{}: {senders} senders {verb} within {:.1} s, {link}", link.name, self.stagger.as_secs_f64())
    }
}

fn time_to_send(link: &Link, bytes: u64) -> Duration {
    Duration::from_secs_f64(link.down.rate_bps.map_or(0.0, |bps| bytes as f64 * 8.0 / bps as f64))
}

struct Run<'a> {
    link: &'a Link,
    down: Path,
    up: Path,
    members: Vec<Member>,
    uplink: Arc<UplinkLoad>,
    random: SplitMix,
    mtu_reductions: u32,
}

impl Run<'_> {
    fn until(&mut self, end: Duration) {
        let Run { link, down, up, members, uplink, random, mtu_reductions } = self;
        let end = end.as_nanos() as u64;
        while let Some(member) = members.iter_mut().min_by_key(|member| member.due).filter(|member| member.due < end) {
            let now = member.due;
            let flow = member.flow.get_or_insert_with(|| {
                let rtt = handshake_rtt(link, random.next()) + time_to_send(link, down.waiting_bytes(now));
                match member.kind {
                    Sender::Kcp => Flow::Kcp(Box::new(Kcp::new(now, rtt, random))),
                    Sender::Session | Sender::BusySession => {
                        let [mut receiver, mut sender] = Host::pair(now, rtt, uplink, random);
                        if member.kind == Sender::BusySession {
                            [&mut receiver, &mut sender].into_iter().for_each(Host::make_busy);
                        }
                        Flow::Kcp(Box::new(Kcp::between(now, sender, receiver)))
                    }
                    Sender::Bbr => Flow::Bbr(Box::new(Bbr::new(now, rtt, link.up.delay, random.next()))),
                }
            });
            member.due = match flow {
                Flow::Bbr(bbr) => bbr.run(now, down),
                Flow::Kcp(kcp) => {
                    let mtu = kcp.sender.multiplexer.datagram_max();
                    let due = kcp.run(now, member.start, down, up);
                    *mtu_reductions += u32::from(kcp.sender.multiplexer.datagram_max() < mtu);
                    due
                }
            };
        }
    }
}

struct Member {
    kind: Sender,
    start: u64,
    due: u64,
    flow: Option<Flow>,
}

impl Member {
    fn payload(&self) -> f64 {
        match &self.flow {
            Some(Flow::Kcp(kcp)) => kcp.read as f64,
            Some(Flow::Bbr(bbr)) => bbr.delivered_bytes() as f64 * TCP_PAYLOAD,
            None => 0.0,
        }
    }
}

enum Flow {
    Kcp(Box<Kcp>),
    Bbr(Box<Bbr>),
}

struct Kcp {
    sender: Host,
    receiver: Host,
    sender_due: u64,
    receiver_due: u64,
    stream: StreamId,
    read: usize,
    buffer: Vec<u8>,
}

impl Kcp {
    fn new(now: u64, rtt: Duration, random: &mut SplitMix) -> Kcp {
        let [sender, receiver] = [true, false].map(|is_sender| {
            let mut host = Host::new(now, is_sender, rtt, None, random.next());
            host.phase_ns = random.below(TIMER_NS);
            host
        });
        Kcp::between(now, sender, receiver)
    }

    fn between(now: u64, mut sender: Host, receiver: Host) -> Kcp {
        let stream = sender.multiplexer.open(mono(now)).expect("the session is open");
        Kcp { sender, receiver, sender_due: now, receiver_due: now, stream, read: 0, buffer: vec![] }
    }

    /// Runs the ends that are due, and returns when to run again. The transfer begins at `start`.
    fn run(&mut self, now: u64, start: u64, down: &mut Path, up: &mut Path) -> u64 {
        let Kcp { sender, receiver, stream, buffer, .. } = self;
        if self.sender_due <= now {
            sender.receive(now);
            loop {
                while now >= start && matches!(sender.multiplexer.write(*stream, &CONTENT), Progress::Moved(_)) {}
                if !sender.send(now, down, receiver) {
                    break;
                }
            }
        }
        if self.receiver_due <= now {
            receiver.receive(now);
            while let Progress::Moved(bytes) = receiver.multiplexer.read(mono(now), *stream, usize::MAX, buffer) {
                self.read += bytes;
                buffer.clear();
            }
            while receiver.send(now, up, sender) {}
        }
        self.sender_due = sender.due_ns(now).min(if now < start { start } else { u64::MAX });
        self.receiver_due = receiver.due_ns(now);
        self.sender_due.min(self.receiver_due)
    }
}
