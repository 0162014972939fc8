//! The benchmark's results for one method, which is a direct connection, an Arctic transport or a rival program.

use std::collections::BTreeMap;

use crate::latency::Latency;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Figure {
    One,
    OneSecondHalf,
    Four,
    FourSecondHalf,
    /// A download's throughput during the second after its first byte arrives. An earlier download has already used the
    /// same path.
    FirstSecond,
    /// The throughput of the first transfer after the programs have started.
    FirstTransfer,
    AfterRestart,
    AfterPause,
    /// The CPU seconds that the programs on both gateways use per GB transferred.
    SecondsPerGb,
    /// How often the threads of those programs sleep and wake per MB transferred.
    WakeUpsPerMb,
    /// The bytes sent on the WAN per byte of payload delivered.
    Wire,
    /// The payload that arrived, in percent of what the link can carry.
    Utilization,
    /// This percentile of the milliseconds by which an echo or a call beside a download takes longer than on the idle link.
    AddedDelay(usize),
    /// How close the processors came to limiting a measurement. From 1 on, they limited it.
    Contention,
    MemoryMib,
    P50(Load),
    P99(Load),
    Unanswered(Load),
    WithoutUdpSeconds,
    /// The UDP throughput when the sender passes this many datagrams per system call.
    Datagrams(u16),
    DatagramSecondsPerGb(u16),
    /// A call's mean opinion score (MOS).
    Score,
    IdleScore,
    /// The percentage of packets that were lost.
    Loss,
    /// The percentage of an office's link that its transfers get. Direction 0 is up, and 1 is down.
    Share(usize),
    /// What the slowest sender got, divided by an equal share.
    Slowest,
    PageMs,
    IdlePageMs,
    GapMs,
    Duplicates,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Load {
    /// The latency of new connections that are opened at the given rate per second.
    New(u32),
    Kept,
    BesideBulk,
}

impl Figure {
    /// Returns true if this benchmark figure is a throughput, where higher is better. For all other figures
    /// whose table names the best rival, lower is better.
    pub(crate) fn is_throughput(self) -> bool {
        use Figure::*;
        matches!(
            self,
            One | Utilization
                | OneSecondHalf
                | Four
                | FourSecondHalf
                | FirstSecond
                | FirstTransfer
                | AfterRestart
                | AfterPause
                | Datagrams(_)
        )
    }
}

impl Load {
    pub(crate) fn name(self) -> String {
        match self {
            Load::New(rate) => format!("{rate} new conn/s"),
            Load::Kept => "open conn".to_owned(),
            Load::BesideBulk => "open conn under load".to_owned(),
        }
    }
}

#[derive(Default)]
pub(crate) struct Figures(BTreeMap<Figure, Runs>);

impl Figures {
    pub(crate) fn add(&mut self, figure: Figure, value: f64) {
        self.0.entry(figure).or_default().add(value);
    }

    pub(crate) fn merge(&mut self, other: Figures) {
        for (figure, Runs(values)) in other.0 {
            values.into_iter().for_each(|value| self.add(figure, value));
        }
    }

    pub(crate) fn add_latency(&mut self, load: Load, latency: Latency) {
        self.add(Figure::P50(load), latency.p50);
        self.add(Figure::P99(load), latency.p99);
        self.keep_max(Figure::Unanswered(load), latency.failed as f64);
    }

    pub(crate) fn keep_max(&mut self, figure: Figure, value: f64) {
        let most = self.median(figure).map_or(value, |before| before.max(value));
        self.0.insert(figure, Runs(vec![most]));
    }

    pub(crate) fn runs(&self, figure: Figure) -> Option<&Runs> {
        self.0.get(&figure)
    }

    pub(crate) fn median(&self, figure: Figure) -> Option<f64> {
        self.runs(figure).map(Runs::median)
    }
}

/// The values that repeated benchmark runs measured for one figure, in ascending order.
#[derive(Default)]
pub(crate) struct Runs(Vec<f64>);

impl Runs {
    pub(crate) fn add(&mut self, value: f64) {
        self.0.push(value);
        self.0.sort_by(f64::total_cmp);
    }

    pub(crate) fn sum(&self) -> f64 {
        self.0.iter().sum()
    }

    pub(crate) fn median(&self) -> f64 {
        (self.0[(self.0.len() - 1) / 2] + self.0[self.0.len() / 2]) / 2.0
    }

    /// Returns the lowest and the highest value that the benchmark runs measured, or `None` if there was only one run.
    pub(crate) fn spread(&self) -> Option<(f64, f64)> {
        match self.0[..] {
            [least, .., most] => Some((least, most)),
            _ => None,
        }
    }
}
