//! What was found of one way.

use std::collections::BTreeMap;

use crate::latency::Latency;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    One,
    OneSecondHalf,
    Four,
    FourSecondHalf,
    /// Of a flow that follows another one, from its first byte.
    FirstSecond,
    AfterRestart,
    AfterPause,
    /// Processor time of both gateways' programs.
    SecondsPerGb,
    /// Bytes on the WAN a byte that arrived.
    Wire,
    MemoryMib,
    P50(Load),
    P99(Load),
    Unanswered(Load),
    WithoutUdpSeconds,
    /// So many with each call of the kernel.
    Datagrams(u16),
    DatagramSecondsPerGb(u16),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Load {
    /// So many new connections a second.
    New(u32),
    Kept,
    BesideBulk,
}

impl Figure {
    /// In Mbit/s; of all others less is better.
    pub fn is_throughput(self) -> bool {
        use Figure::*;
        matches!(
            self,
            One | OneSecondHalf | Four | FourSecondHalf | FirstSecond | AfterRestart | AfterPause | Datagrams(_)
        )
    }
}

impl Load {
    pub fn name(self) -> String {
        match self {
            Load::New(rate) => format!("{rate} new/s"),
            Load::Kept => "kept open".to_owned(),
            Load::BesideBulk => "beside bulk".to_owned(),
        }
    }
}

#[derive(Default)]
pub struct Figures(BTreeMap<Figure, Runs>);

impl Figures {
    pub fn add(&mut self, figure: Figure, value: f64) {
        self.0.entry(figure).or_default().add(value);
    }

    pub fn add_latency(&mut self, load: Load, latency: Latency) {
        self.add(Figure::P50(load), latency.p50);
        self.add(Figure::P99(load), latency.p99);
        self.keep_most(Figure::Unanswered(load), latency.failed as f64);
    }

    pub fn keep_most(&mut self, figure: Figure, value: f64) {
        let most = self.median(figure).map_or(value, |before| before.max(value));
        self.0.insert(figure, Runs(vec![most]));
    }

    pub fn runs(&self, figure: Figure) -> Option<&Runs> {
        self.0.get(&figure)
    }

    pub fn median(&self, figure: Figure) -> Option<f64> {
        self.runs(figure).map(Runs::median)
    }
}

/// From the least to the most.
#[derive(Default)]
pub struct Runs(Vec<f64>);

impl Runs {
    pub fn add(&mut self, value: f64) {
        self.0.push(value);
        self.0.sort_by(f64::total_cmp);
    }

    pub fn median(&self) -> f64 {
        (self.0[(self.0.len() - 1) / 2] + self.0[self.0.len() / 2]) / 2.0
    }

    /// None of a single run.
    pub fn spread(&self) -> Option<(f64, f64)> {
        match self.0[..] {
            [least, .., most] => Some((least, most)),
            _ => None,
        }
    }
}
