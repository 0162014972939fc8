//! One comparison of `tcp` with `kcp`, as a state machine without I/O.
//!
//! Real flows are never moved for a comparison. It adds test data beside them, over one transport at a time, because a
//! peer takes part in only one measurement at a time.

use arctic_core::model::{Mono, Transport};
use arctic_host::env::Throttle;
use std::{collections::VecDeque, time::Duration};

/// UDP counts as throttled if `tcp` delivers this many times the rate of `kcp`.
pub(super) const FASTER: f64 = 2.0;
/// UDP goes on counting as throttled while `tcp` delivers this many times the rate of `kcp`.
const STILL_FASTER: f64 = 1.25;
/// A path limits each flow if `kcp` keeps `KCP_KEPT` of its rate while one TCP connection adds `TCP_ADDED` of that rate. That
/// connection is no faster, but `tcp` is, because each of its flows has its own.
const KCP_KEPT: f64 = 0.9;
const TCP_ADDED: f64 = 0.75;
/// A link whose rate swings can look the same for a while, but `kcp` then exceeds this multiple of its rate at some point.
const KCP_SWING: f64 = 1.15;
/// If `kcp` can deliver this many times the suspected limit, there is no such limit.
const HEADROOM: f64 = 1.5;
/// Test data is sent at no more than this many times the suspected limit.
const LOAD: f64 = 3.0;
/// How much of their transfer time the real flows may lose to test data before the comparison is abandoned.
const DISPLACED_MAX: Duration = Duration::from_millis(100);

/// A duration of `round_trips` RTTs, but of at least `at_least_ms`.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub at_least_ms: u64,
    pub round_trips: u32,
}

impl Span {
    /// The upper limit of a span, because a peer ends a measurement after this time.
    const MAX: Duration = Duration::from_secs(10);

    pub(crate) fn at(self, round_trip: Duration) -> Duration {
        (round_trip * self.round_trips).clamp(Duration::from_millis(self.at_least_ms), Self::MAX)
    }
}

/// The time over which the rate of `tcp` is averaged. It is longer than the burst that follows a retransmit.
const RATE_WINDOW: Span = Span { at_least_ms: 500, round_trips: 3 };
/// The time that `tcp` has to get through slow start and reach the required rate.
const TCP_LIMIT: Span = Span { at_least_ms: 1000, round_trips: 16 };
/// The time that `tcp` has to show a limit on each flow. It is longer, because the average includes slow start.
const EACH_FLOW_LIMIT: Span = Span { at_least_ms: 2500, round_trips: 32 };
/// How long `kcp` is loaded. Only the second half counts, because the first one may empty a policer's token bucket.
const KCP_LOAD: Span = Span { at_least_ms: 1500, round_trips: 8 };
/// How long `kcp` is loaded in a recheck. It is longer, because a policer's bucket is then full and `kcp` starts at a low rate.
const KCP_RELOAD: Span = Span { at_least_ms: 4000, round_trips: 16 };

/// The bytes that each transport has delivered so far in the direction that is compared.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub at: Mono,
    /// Real flows and test data together.
    pub kcp: u64,
    pub tcp_flows: u64,
    /// The test data of the current step.
    pub tcp_test: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Tests whether `tcp` can deliver much more without slowing `kcp`. Most comparisons end here, after very little test data.
    Screen,
    /// Loads `kcp` with test data, to check that the path limits its rate and not the applications.
    Saturate,
    /// Tests whether `tcp` is still faster. If not, the rate of the whole link has changed in the meantime.
    Confirm,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// The current test transfer must end, and the next one start.
    NextStep,
    Done(Outcome),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Throttled(Throttle),
    NotThrottled,
    /// `kcp` has delivered more than the suspected limit, which leaves open whether there is a higher one.
    Exceeded,
    /// The comparison could not be completed, so it says nothing about the path.
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// `kcp` has a steady rate. If TCP waits in a queue meanwhile, a further flow would only take the neighbours' capacity.
    Suspicion { is_tcp_queued: bool },
    /// An earlier comparison has found the limit.
    Recheck,
}

#[derive(Debug)]
pub(super) struct Comparison {
    /// The limit that is being tested.
    pub suspected: Throttle,
    is_recheck: bool,
    /// Whether nothing has ruled out a limit on each flow so far.
    may_limit_each_flow: bool,
    round_trip: Duration,
    step: Step,
    /// The first sample of the current step.
    began: Option<Sample>,
    /// The last sample before test data arrived over `tcp`.
    undisturbed: Option<Sample>,
    /// The most recent samples, which reach just beyond the time over which the current step averages.
    window: VecDeque<Sample>,
}

impl Comparison {
    pub(crate) fn new(suspected: Throttle, round_trip: Duration, occasion: Occasion) -> Self {
        let is_recheck = occasion == Occasion::Recheck;
        Self {
            suspected,
            is_recheck,
            may_limit_each_flow: occasion == Occasion::Suspicion { is_tcp_queued: false },
            round_trip,
            step: if is_recheck { Step::Saturate } else { Step::Screen },
            began: None,
            undisturbed: None,
            window: VecDeque::new(),
        }
    }

    /// Returns the transport over which the current step needs test data, and the highest rate in Mbit/s.
    pub(crate) fn load(&self) -> (Transport, u32) {
        let transport = if self.step == Step::Saturate { Transport::Kcp } else { Transport::Tcp };
        (transport, (LOAD * self.rate() * 8e-6).ceil() as u32)
    }

    /// Returns the transport of the next step, if it is worth connecting ahead. Only a first comparison is urgent,
    /// because new flows are slow until it has ended.
    pub(crate) fn next_transport(&self) -> Option<Transport> {
        match self.step {
            Step::Screen => Some(Transport::Kcp),
            Step::Saturate if !self.is_recheck => Some(Transport::Tcp),
            Step::Saturate | Step::Confirm => None,
        }
    }

    /// Handles a sample that was taken while the current step's test transfer runs. Returns `None` if it must go on.
    pub(crate) fn handle_sample(&mut self, sample: Sample) -> Option<Progress> {
        if self.window.back().is_some_and(|last| sample.kcp < last.kcp) {
            // The kcp session has been replaced.
            return Some(Progress::Done(Outcome::Failed));
        }
        let began = *self.began.get_or_insert(sample);
        if self.undisturbed.is_none() || sample.tcp_test == began.tcp_test {
            self.undisturbed = Some(sample);
        }
        let kcp_load = if self.is_recheck { KCP_RELOAD } else { KCP_LOAD }.at(self.round_trip);
        let span = if self.step == Step::Saturate { kcp_load / 2 } else { RATE_WINDOW.at(self.round_trip) };
        self.window.push_back(sample);
        while self.window.get(1).is_some_and(|second| sample.at - second.at >= span) {
            self.window.pop_front();
        }
        let oldest = self.window[0];
        // Dividing by the whole span lets a fast transport prove its rate early, with fewer bytes.
        let rate =
            |now: u64, before: u64| now.saturating_sub(before) as f64 / span.max(sample.at - oldest.at).as_secs_f64();
        let (kcp, mut tcp) = (rate(sample.kcp, oldest.kcp), rate(sample.tcp_test, oldest.tcp_test));
        if self.is_recheck {
            // Count the real flows too, because they use `tcp` by now and leave the test data only a share of the link.
            tcp += rate(sample.tcp_flows, oldest.tcp_flows);
        }
        let elapsed = sample.at - began.at;

        let is_tcp_settled = self.step != Step::Saturate && elapsed >= TCP_LIMIT.at(self.round_trip);
        let [kcp_share, tcp_share] = self.average_shares(sample);
        self.may_limit_each_flow &= kcp <= self.rate() * KCP_SWING && (!is_tcp_settled || kcp_share > KCP_KEPT);
        let limits_each_flow = self.may_limit_each_flow && is_tcp_settled && tcp_share > TCP_ADDED;
        let tcp_limit = if self.may_limit_each_flow { EACH_FLOW_LIMIT } else { TCP_LIMIT }.at(self.round_trip);

        let is_faster = limits_each_flow || tcp >= self.rate() * if self.is_recheck { STILL_FASTER } else { FASTER };
        let has_headroom = kcp >= self.rate() * HEADROOM;
        let [not_throttled, exceeded] = [Outcome::NotThrottled, Outcome::Exceeded].map(|end| Some(Progress::Done(end)));
        match self.step {
            Step::Screen if has_headroom => exceeded,
            Step::Screen if self.displaces_kcp(sample) => not_throttled,
            Step::Screen if is_faster => self.go_to(Step::Saturate),
            // In a first comparison the flows have kept a policer's bucket empty, so a high rate is no burst and counts at once.
            Step::Saturate if has_headroom && !self.is_recheck => exceeded,
            Step::Saturate if elapsed < kcp_load => None,
            Step::Saturate if has_headroom => exceeded,
            Step::Saturate => {
                self.may_limit_each_flow &= kcp > self.rate() * KCP_KEPT;
                self.suspected.bytes_per_s = self.suspected.bytes_per_s.max(kcp as u64);
                self.go_to(Step::Confirm)
            }
            Step::Confirm if is_faster => Some(Progress::Done(Outcome::Throttled(self.suspected))),
            Step::Screen | Step::Confirm => not_throttled.filter(|_| elapsed >= tcp_limit),
        }
    }

    fn rate(&self) -> f64 {
        self.suspected.bytes_per_s as f64
    }

    /// Returns the average rates of `kcp` and of the test data over `tcp` in this step, as multiples of the suspected limit. A
    /// shorter window would not do, because TCP delivers in bursts while it repairs the losses that a limit causes.
    fn average_shares(&self, sample: Sample) -> [f64; 2] {
        let before = self.undisturbed.unwrap_or(sample);
        let limit = (self.rate() * (sample.at - before.at).as_secs_f64()).max(1.0);
        [sample.kcp - before.kcp, sample.tcp_test.saturating_sub(before.tcp_test)].map(|bytes| bytes as f64 / limit)
    }

    /// Returns whether `kcp` has fallen noticeably behind its earlier rate, by at least half of the bytes that `tcp` has
    /// delivered. Both transports then share one bottleneck.
    fn displaces_kcp(&self, sample: Sample) -> bool {
        let before = self.undisturbed.unwrap_or(sample);
        let lost = self.rate() * (sample.at - before.at).as_secs_f64() - (sample.kcp - before.kcp) as f64;
        let gained = sample.tcp_test.saturating_sub(before.tcp_test) as f64;
        lost >= self.rate() * DISPLACED_MAX.as_secs_f64() && lost >= gained / 2.0
    }

    fn go_to(&mut self, step: Step) -> Option<Progress> {
        *self = Self { step, began: None, undisturbed: None, window: VecDeque::new(), ..*self };
        Some(Progress::NextStep)
    }
}
