//! An office whose line carries one transfer through Arctic to a far site, and other people's traffic to a near server.

pub(crate) mod site;

use crate::{
    Link,
    load::TCP_PAYLOAD,
    path::{MIN_QUEUE_BYTES, Policer},
    random::SplitMix,
};
use arctic_core::model::TrafficClass;
use site::Site;
use std::{fmt, iter, time::Duration};

/// The transfer has recovered once it has this share of its earlier rate.
const RECOVERED: f64 = 0.85;
const RECOVERY_GOAL_SECONDS: u64 = 6;

#[derive(Debug, Clone, PartialEq)]
pub struct SharedLine {
    pub line: Link,
    /// The rest of the path to the far site.
    pub haul: Link,
    pub is_download: bool,
    pub class: TrafficClass,
    /// Whether the gateway is the site's router, so that its counters show the other traffic.
    pub is_router: bool,
}

/// Rates are shares of the payload that TCP can deliver on the line.
#[derive(Debug, Clone, Copy)]
pub struct SharedLineOutcome {
    /// The rate of Arctic's transfer alone, beside a page every second, and beside the neighbour's transfer.
    pub alone: f64,
    pub beside_pages: f64,
    pub beside_transfer: f64,
    pub neighbour: f64,
    /// The median time of a page, as a multiple of that on the idle line.
    pub page: f64,
    pub recovery_seconds: u64,
}

impl SharedLineOutcome {
    pub const RECOVERY_MAX_SECONDS: u64 = 10;

    /// Returns the number of the first second in which a transfer has recovered, or one more than the most that are measured.
    pub fn recovery(rate_alone: f64, rates_each_second: impl Iterator<Item = f64>) -> u64 {
        let mut seconds = (1..=Self::RECOVERY_MAX_SECONDS).zip(rates_each_second);
        let recovered = seconds.find(|(_, rate)| *rate >= RECOVERED * rate_alone);
        recovered.map_or(Self::RECOVERY_MAX_SECONDS + 1, |(second, _)| second)
    }
}

impl SharedLine {
    /// Returns a download on fibre, behind a policer, on cable and on DSL.
    pub fn named() -> [SharedLine; 4] {
        let asymmetric = |name, mbps: [u64; 2], queue_bytes: [u64; 2]| {
            let mut link = Link::constant(name, mbps[1] as f64, 20);
            link.up.rate_bps = Some(mbps[0] * 1_000_000);
            [link.up.queue_bytes, link.down.queue_bytes] = queue_bytes.map(Some);
            link
        };
        let policer = Policer { rate_bps: 20_000_000, burst_bytes: 100_000 };
        let lines = [
            Link::constant("fibre", 30.0, 10).with(|both| both.queue_bytes = Some(40_000)),
            Link::constant("policed", 200.0, 10).with(|both| both.policer = Some(policer)),
            asymmetric("cable", [10, 40], [100_000, 300_000]).with(|both| both.jitter = Duration::from_millis(2)),
            asymmetric("dsl", [5, 25], [190_000, 470_000]),
        ];
        lines.map(|line| SharedLine::new(line, 140, 0.003))
    }

    /// Returns a download on a line of 8 to 100 Mbit/s, which has a policer or a queue of 5 to 300 ms.
    pub fn generated(seed: u64) -> SharedLine {
        let random = &mut SplitMix(seed);
        let mbps = random.between(8.0, 100.0);
        let mut line = Link::constant(&format!("line-{seed}"), mbps, random.between(6.0, 40.0) as u64);
        if random.happens(0.5) {
            line.up.rate_bps = Some((1e6 * (mbps / random.between(2.0, 8.0)).max(3.0)) as u64);
        }

        let buffer_ms = random.between(5.0, 300.0) as u64;
        let is_policed = random.happens(0.2);
        let jitter_ms = if random.happens(0.3) { random.between(1.0, 4.0) } else { 0.0 };
        let line = line.with(|both| {
            let rate_bps = both.rate_bps.expect("the line has a rate");
            let bytes = (rate_bps * buffer_ms / 8000).max(MIN_QUEUE_BYTES);
            both.jitter = Duration::from_secs_f64(jitter_ms / 1e3);
            if is_policed {
                both.policer = Some(Policer { rate_bps, burst_bytes: 2 * bytes });
                both.rate_bps = Some(10 * rate_bps);
            } else {
                both.queue_bytes = Some(bytes);
            }
        });

        let loss = if random.happens(0.25) { 0.0 } else { random.between(0.001, 0.01) };
        SharedLine::new(line, random.between(30.0, 250.0) as u64, loss)
    }

    fn new(line: Link, haul_rtt_ms: u64, loss: f64) -> SharedLine {
        let haul = Link::constant("haul", 500.0, haul_rtt_ms).with(|both| both.loss = loss);
        SharedLine { line, haul, is_download: true, class: TrafficClass::Normal, is_router: true }
    }

    /// Returns the same office with the class `background`, and with a gateway that cannot see the other traffic.
    pub fn in_background(&self) -> SharedLine {
        SharedLine { class: TrafficClass::Background, is_router: false, ..self.clone() }
    }

    /// Returns the office in both directions: as it is, and with the class `background` on the router and beside it.
    pub fn variants(self) -> impl Iterator<Item = SharedLine> {
        let with_classes = |office: SharedLine| {
            [SharedLine { is_router: true, ..office.in_background() }, office.in_background(), office]
        };
        [self.uploading(), self].into_iter().flat_map(with_classes)
    }

    /// Returns the line's name, the direction, the class and the gateway's place, as in `fibre/down/normal/router`.
    pub(crate) fn name(&self) -> String {
        let direction = if self.is_download { "down" } else { "up" };
        let place = if self.is_router { "router" } else { "beside" };
        format!("{}/{direction}/{}/{place}", self.line.name, self.class)
    }

    pub fn uploading(&self) -> SharedLine {
        SharedLine { is_download: false, ..self.clone() }
    }

    /// Runs the transfer alone, beside pages, beside another transfer, and alone again.
    pub fn run(&self, seed: u64) -> SharedLineOutcome {
        let mut site = Site::new(self, 1, seed);
        let (idle_page, _) = site.load_pages(3);

        site.start_transfer();
        site.run(3);
        let alone = site.run(4).arctic;
        let (page, beside_pages) = site.load_pages(10);

        site.start_neighbour(0);
        site.run(3);
        let shared = site.run(7);

        site.stop_neighbours();
        let recovery_seconds = SharedLineOutcome::recovery(alone, iter::repeat_with(|| site.run(1).arctic));
        SharedLineOutcome {
            alone,
            beside_pages,
            beside_transfer: shared.arctic,
            neighbour: shared.neighbours,
            page: page.div_duration_f64(idle_page),
            recovery_seconds,
        }
    }

    /// Returns the bytes per second that TCP can deliver on the line, in the direction of the transfer.
    pub fn payload_rate(&self) -> f64 {
        let way = if self.is_download { self.line.down } else { self.line.up };
        let rate_bps = way.policer.map(|policer| policer.rate_bps).or(way.rate_bps).expect("the line has a rate");
        TCP_PAYLOAD * rate_bps as f64 / 8.0
    }

    /// Returns the worst outcome that is acceptable.
    pub fn goals(&self) -> SharedLineOutcome {
        let by_class = |normal, background| if self.class == TrafficClass::Background { background } else { normal };
        SharedLineOutcome {
            alone: by_class(0.85, 0.8),
            beside_pages: by_class(0.5, 0.35),
            beside_transfer: by_class(0.25, 0.0),
            neighbour: by_class(0.3, 0.6),
            page: by_class(2.5, 2.0),
            recovery_seconds: RECOVERY_GOAL_SECONDS,
        }
    }

    /// Returns the names of the goals that a run has missed.
    pub fn missed_goals(&self, outcome: &SharedLineOutcome) -> Vec<&'static str> {
        let worst = self.goals();
        let goals = [
            ("alone", outcome.alone >= worst.alone),
            ("page", outcome.page <= worst.page),
            ("beside pages", outcome.beside_pages >= worst.beside_pages),
            ("beside a transfer", outcome.beside_transfer >= worst.beside_transfer),
            ("neighbour", outcome.neighbour >= worst.neighbour),
            ("recovery", outcome.recovery_seconds <= worst.recovery_seconds),
        ];
        goals.into_iter().filter(|(_, is_met)| !is_met).map(|(name, _)| name).collect()
    }
}

impl fmt::Display for SharedLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SharedLine { line, haul, .. } = self;
        write!(f, "{}: {line}; ", self.name())?;
        write!(f, "then {} ms with {:.1} % loss", haul.rtt().as_millis(), 100.0 * haul.down.loss)
    }
}

impl fmt::Display for SharedLineOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { alone, beside_pages, beside_transfer, neighbour, page, recovery_seconds } = self;
        write!(
            f,
            "{alone:4.2} {beside_pages:4.2} {page:4.1} {beside_transfer:4.2} {neighbour:4.2} {recovery_seconds:2}"
        )
    }
}
