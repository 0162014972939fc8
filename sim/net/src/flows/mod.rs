//! Compares one flow through a session with the same flow by plain routing.

mod cases;
mod hystart;
mod program;
mod tcp;
mod transfer;

pub use program::Media;
pub(crate) use program::Program;
pub use tcp::{TcpDownload, TcpOutcome};
pub use transfer::{Controller, Download};

use crate::{
    Call, Link, Transfer,
    load::{HUB, SITE},
    path::{Path, Verdict},
    trace::Trace,
    world::ns,
};
use std::{collections::BTreeMap, fmt, ops::RangeInclusive, sync::Arc, time::Duration};

/// A stream's delay and loss count from this time on, and its packets have this long to arrive.
const WARM_UP: Duration = Duration::from_secs(3);
const SECOND: Duration = Duration::from_secs(1);
/// The goals: a download's share of its rate by plain routing, the delay that a stream may gain at the 99th percentile, the
/// share of its packets that it may lose in addition, in all and in its worst second, and the score that a call may lose.
const RATE_MIN: f64 = 0.87;
const ADDED_DELAY_MAX_MS: f64 = 30.0;
const ADDED_LOSS_MAX: f64 = 0.05;
const ADDED_WORST_LOSS_MAX: f64 = 0.2;
const SCORE_FALL_MAX: f64 = 0.2;

/// What one flow carries from the hub to the site.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Mix {
    pub download: Option<Download>,
    pub media: Option<Media>,
    pub has_call: bool,
    /// Whether each packet begins like WireGuard's. Otherwise nothing in it tells its kind.
    pub is_wireguard: bool,
}

#[derive(Debug, Clone)]
pub struct FlowCase {
    pub name: String,
    pub link: Link,
    pub mix: Mix,
    /// Whether the link is cut for one second in five.
    pub has_outages: bool,
    /// Whether each gateway is paused for 20 ms ten times a second.
    pub has_pauses: bool,
    /// Whether the link's trace applies to the return path too, so that acknowledgements arrive in bursts.
    pub is_mirrored: bool,
}

/// What the flow's parts have got. The figures of a part that it lacks are zero.
#[derive(Debug, Clone, Copy, Default)]
pub struct FlowFigures {
    pub mbps: f64,
    pub p99_ms: f64,
    pub loss: f64,
    pub worst_second_loss: f64,
    pub score: f64,
    /// The share of the hub's bytes that was parity.
    pub parity: f64,
}

/// The medians of several runs. The ideal is plain routing without the link's random loss.
#[derive(Debug, Clone)]
pub struct FlowComparison {
    pub case: FlowCase,
    pub arctic: FlowFigures,
    pub plain: FlowFigures,
    pub ideal: FlowFigures,
}

impl FlowCase {
    /// Returns the median of each figure over these seeds.
    pub fn compare(&self, seeds: RangeInclusive<u64>, time: Duration) -> FlowComparison {
        let median = |run: &dyn Fn(u64) -> FlowFigures| {
            let all = Vec::from_iter(seeds.clone().map(run));
            let of = |figure: fn(&FlowFigures) -> f64| {
                let mut values = Vec::from_iter(all.iter().map(figure));
                values.sort_by(f64::total_cmp);
                values[values.len() / 2]
            };
            FlowFigures {
                mbps: of(|run| run.mbps),
                p99_ms: of(|run| run.p99_ms),
                loss: of(|run| run.loss),
                worst_second_loss: of(|run| run.worst_second_loss),
                score: of(|run| run.score),
                parity: of(|run| run.parity),
            }
        };
        let [plain, ideal] = [&self.link, &self.lossless_link()]
            .map(|link| median(&|seed| FlowFigures::of(&self.route_plainly(link, seed, time), time)));
        FlowComparison { case: self.clone(), arctic: median(&|seed| self.carry(seed, time)), plain, ideal }
    }

    fn lossless_link(&self) -> Link {
        self.link.clone().with(|both| (both.loss, both.burst) = (0.0, None))
    }

    fn is_cut(&self, second: u64) -> bool {
        self.has_outages && second % 5 == 4
    }

    fn return_trace(&self) -> Option<Arc<Trace>> {
        self.link.trace.clone().filter(|_| self.is_mirrored)
    }

    /// Runs the flow through a session that has been idle so far.
    pub fn carry(&self, seed: u64, time: Duration) -> FlowFigures {
        let mut session = Transfer::bonded(std::slice::from_ref(&self.link), seed);
        let now = ns(session.world.now);
        session.size = 0;
        session.world.hosts[SITE].lines[0].path(false).set_trace(now, self.return_trace());
        session.world.application[0].program = Some(Program::new(self.mix, now, self.link.rtt(), seed));
        for host in [SITE, HUB].into_iter().filter(|_| self.has_pauses) {
            session.world.timing(host, 1 - host).pause(Duration::from_millis(20), Duration::from_millis(80));
        }
        let (mut parity, mut sent) = (0, 0);
        for second in 0..time.as_secs() {
            if self.has_outages {
                session.set_cut(0, self.is_cut(second));
            }
            let outcome = session.run(SECOND);
            (parity, sent) = (parity + outcome.parity_bytes, sent + outcome.hub_bytes);
        }
        let program = session.world.application[0].program.take().expect("the program has run");
        FlowFigures { parity: parity as f64 / sent as f64, ..FlowFigures::of(&program, time) }
    }

    fn route_plainly(&self, link: &Link, seed: u64, time: Duration) -> Program {
        let mut program = Program::new(self.mix, 0, link.rtt(), seed);
        let mut paths = [Path::new(link.up, !seed), Path::new(link.down, seed)];
        paths[HUB].set_trace(0, link.trace.clone());
        paths[SITE].set_trace(0, self.return_trace());
        let (mut flights, mut count, mut now) = (BTreeMap::<(u64, u64), Vec<u8>>::new(), 0, 0);
        while now < time.as_nanos() as u64 {
            while let Some(flight) = flights.first_entry().filter(|flight| flight.key().0 <= now) {
                program.on_packet(now, &flight.remove());
            }
            for side in [SITE, HUB] {
                for packet in program.poll(now, side) {
                    if !self.is_cut(Duration::from_nanos(now).as_secs())
                        && let Verdict::Deliver { at_ns } = paths[side].offer(now, packet.len())
                    {
                        count += 1;
                        flights.insert((at_ns, count), packet);
                    }
                }
            }
            let due = [program.due_ns(SITE), program.due_ns(HUB), flights.first_key_value().map(|((at, _), _)| *at)];
            now = due.into_iter().flatten().min().unwrap_or(u64::MAX);
        }
        program
    }
}

impl FlowFigures {
    fn of(program: &Program, time: Duration) -> Self {
        let mut figures = Self::default();
        if let Some(transfer) = &program.transfer {
            let bits = 8 * transfer.delivered * transfer.download.bytes;
            figures.mbps = bits as f64 * 1e-6 / (time - transfer.download.start).as_secs_f64();
        }
        let packets = |is_speech: bool| {
            let timed = program.timed.iter().filter(move |packet| packet.is_speech == is_speech).map(|packet| {
                let ms = packet.delay_ns.map_or(f64::INFINITY, |ns| ns as f64 / 1e6);
                (Duration::from_nanos(packet.sent_ns - program.start_ns), ms)
            });
            Vec::from_iter(timed.filter(|(at, _)| (WARM_UP..time.saturating_sub(WARM_UP)).contains(at)))
        };
        let (media, speech) = (packets(false), packets(true));
        if !speech.is_empty() {
            figures.score = Call::VOICE.judge(&Vec::from_iter(speech.iter().map(|(_, ms)| *ms))).score;
        }
        if !media.is_empty() {
            let judge =
                |packets: &[(Duration, f64)]| Call::VOICE.judge(&Vec::from_iter(packets.iter().map(|(_, ms)| *ms)));
            let seconds = media.chunk_by(|a, b| a.0.as_secs() == b.0.as_secs());
            figures.worst_second_loss = seconds.map(|second| judge(second).loss).fold(0.0, f64::max);
            let whole = judge(&media);
            (figures.p99_ms, figures.loss) = (whole.p99_ms, whole.loss);
        }
        figures
    }
}

impl FlowComparison {
    /// Returns how much of the allowed disadvantage the flow has in its worst figure. Above 1, it misses a goal.
    pub fn harm(&self) -> f64 {
        let Self { arctic, plain, .. } = self;
        let harms = [
            if plain.mbps > 0.0 { (1.0 - arctic.mbps / plain.mbps) / (1.0 - RATE_MIN) } else { 0.0 },
            (arctic.p99_ms - plain.p99_ms) / ADDED_DELAY_MAX_MS,
            (arctic.loss - plain.loss) / ADDED_LOSS_MAX,
            (arctic.worst_second_loss - plain.worst_second_loss) / ADDED_WORST_LOSS_MAX,
            (plain.score - arctic.score) / SCORE_FALL_MAX,
        ];
        harms.into_iter().fold(0.0, f64::max)
    }
}

impl fmt::Display for FlowComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { case, arctic, plain, ideal } = self;
        write!(f, "{:5.2} {}:", self.harm(), case.name)?;
        if case.mix.download.is_some() {
            write!(f, " {:.2} Mbit/s ({:.2}, ideal {:.2}),", arctic.mbps, plain.mbps, ideal.mbps)?;
        }
        if case.mix.media.is_some() {
            let [loss, worst] = [[arctic.loss, plain.loss], [arctic.worst_second_loss, plain.worst_second_loss]]
                .map(|[own, plain]| format!("{:.1} % ({:.1})", 100.0 * own, 100.0 * plain));
            write!(f, " {:.0} ms ({:.0}), loses {loss} and at worst {worst},", arctic.p99_ms, plain.p99_ms)?;
        }
        if case.mix.has_call {
            write!(f, " score {:.2} ({:.2}),", arctic.score, plain.score)?;
        }
        let outages = if case.has_outages { ", outages" } else { "" };
        let pauses = if case.has_pauses { ", paused gateways" } else { "" };
        write!(f, " {:.0} % parity; {}{outages}{pauses}", 100.0 * arctic.parity, case.link)
    }
}
