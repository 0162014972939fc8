//! Runs several senders through one bottleneck in virtual time, as when branches send to a head office.

use crate::{
    Link,
    bbr::Bbr,
    load::{HUB, SITE, Star, Stream, TCP_PAYLOAD},
    random::SplitMix,
    world::{Rival, ns},
};
use arctic_core::model::UplinkRole;
use std::{fmt, time::Duration};

/// The time before the first transfer, in which the sessions that exist already are idle.
const IDLE: Duration = Duration::from_secs(2);
/// The time between the start of the last transfer and the start of the measurement, and the least number of RTTs in it.
/// Those are RTTs with a full queue.
const SETTLING: Duration = Duration::from_secs(8);
const SETTLING_RTTS: u32 = 16;
/// The longest stall of a busy host, and the mean time between two.
const BUSY: [Duration; 2] = [Duration::from_millis(12), Duration::from_millis(10)];
/// The size of both messages of a handshake.
const HANDSHAKE_BYTES: u64 = 300;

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
    /// A session with the host that all such senders share, and which tells them of each other.
    Session,
    /// A session with a host of its own behind the bottleneck, so that it knows of no other sender.
    SeparateSession,
    /// A session between hosts whose other programs often keep them from running.
    BusySession,
    Bbr,
}

#[derive(Debug, Clone)]
pub struct CrowdOutcome {
    /// The share of all packets that the bottleneck's queue or policer dropped.
    pub loss: f64,
    /// Each sender's payload, as a share of the most that TCP could deliver over the link. The sessions come first.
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
        let kinds = Vec::from_iter(kinds.iter().copied().cycle().take(*senders as usize));
        let sessions = (1..).zip(kinds.iter().filter(|kind| **kind != Sender::Bbr));
        let hubs = sessions.clone().count();
        let mut world = Star::star(&[(link.clone(), UplinkRole::Primary)], &[], hubs, seed);
        world.down().set_trace(0, link.trace.clone());
        sessions.filter(|(_, kind)| **kind == Sender::SeparateSession).for_each(|(hub, _)| world.separate(SITE, hub));
        (1..=hubs).filter(|_| !connects_late).for_each(|hub| world.dial(hub));
        let (mut hub, mut random) = (0, SplitMix(seed));
        for (n, kind) in (0..).zip(&kinds) {
            world.run_for(IDLE + *stagger * n / *senders - world.now.since_start());
            if *kind == Sender::Bbr {
                let (now, jitter) = (ns(world.now), (link.down.jitter + link.up.jitter).mul_f64(random.fraction()));
                let rtt = link.rtt() + jitter + time_to_send(link, world.down().waiting_bytes(now) + HANDSHAKE_BYTES);
                world.add_rival(SITE, Rival::Bbr(Box::new(Bbr::new(now, rtt, link.up.delay, random.next()))));
                continue;
            }
            hub += 1;
            if *kind == Sender::BusySession {
                (world.timing(SITE, hub).stalls, world.timing(hub, SITE).stalls) = (Some(BUSY), Some(BUSY));
            }
            world.dial(hub);
            world.open(hub, Stream::endless(HUB, HUB));
        }
        let payloads = |world: &Star| {
            let sessions = world.application.iter().map(|load| load.streams[0].read[SITE] as f64);
            Vec::from_iter(sessions.chain(world.rival_bytes().map(|bytes| bytes * TCP_PAYLOAD)))
        };
        let full_rtt = link.rtt() + time_to_send(link, link.down.queue_limit_bytes().unwrap_or(0));
        let from = IDLE + *stagger + SETTLING.max(full_rtt * SETTLING_RTTS);
        world.run_for(from - world.now.since_start());
        let before = payloads(&world);
        std::mem::take(world.down().counters_mut());
        world.run_for(time);
        let counters = world.down().counters();
        let capacity = link.capacity_bytes(from + time) - link.capacity_bytes(from) - counters.cross_bytes as f64;
        let usable = capacity * (1.0 - link.down.mean_loss()) * TCP_PAYLOAD;
        CrowdOutcome {
            loss: (counters.dropped_queue_full + counters.dropped_policed) as f64 / counters.offered as f64,
            shares: payloads(&world).iter().zip(before).map(|(after, before)| (after - before) / usable).collect(),
            mtu_reductions: world.application.iter().map(|load| load.mtu_reductions).sum(),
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
