//! The rate, delay and loss of a link over time.
//!
//! A trace file has one step on each line: its length in milliseconds, the rate in Mbit/s, the one-way delay in
//! milliseconds, and the loss in percent. A `#` starts a comment. A trace repeats at its end.

use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Step {
    pub length: Duration,
    pub rate_bps: f64,
    /// The one-way delay.
    pub delay: Duration,
    /// The probability that a packet is lost.
    pub loss: f64,
}

#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    #[error("cannot read the trace: {0}")]
    Read(#[from] std::io::Error),
    #[error(
        "line {0} is not a step; write four numbers that are not negative: \
         the length in ms, the rate in Mbit/s, the one-way delay in ms, and the loss in percent"
    )]
    Line(usize),
    #[error("the trace carries nothing; at least one step needs a length and a rate above zero")]
    NoCapacity,
}

/// A point in time at which a step ends, and the bytes that the link can carry until then.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
struct Total {
    ns: u64,
    bytes: f64,
}

#[derive(Debug, PartialEq)]
pub struct Trace {
    steps: Vec<Step>,
    /// The totals at the start of each step, followed by those at the end of the trace.
    totals: Vec<Total>,
}

impl Trace {
    pub fn new(steps: Vec<Step>) -> Result<Trace, TraceError> {
        let mut totals = vec![Total::default()];
        let mut total = Total::default();
        for step in &steps {
            total.ns += step.length.as_nanos() as u64;
            total.bytes += step.rate_bps / 8.0 * step.length.as_secs_f64();
            totals.push(total);
        }
        if total.bytes > 0.0 { Ok(Trace { steps, totals }) } else { Err(TraceError::NoCapacity) }
    }

    pub fn parse(text: &str) -> Result<Trace, TraceError> {
        let lines = text.trim_start_matches('\u{feff}').lines().map(|line| line.split('#').next().unwrap_or(line));
        let filled = lines.zip(1..).filter(|(line, _)| !line.trim().is_empty());
        Trace::new(filled.map(|(line, number)| step(line).ok_or(TraceError::Line(number))).collect::<Result<_, _>>()?)
    }

    pub fn mean_rate_bps(&self) -> f64 {
        self.whole().bytes * 8e9 / self.whole().ns as f64
    }

    pub fn min_delay(&self) -> Duration {
        self.steps.iter().map(|step| step.delay).min().unwrap_or_default()
    }

    /// Returns the step that applies `ns` nanoseconds after the start of the trace.
    pub fn step_at(&self, ns: u64) -> Step {
        self.steps[self.index_at(ns % self.whole().ns)]
    }

    /// Returns the bytes that the link can carry in the first `ns` nanoseconds.
    pub fn capacity_until(&self, ns: u64) -> f64 {
        let (laps, rest) = (ns / self.whole().ns, ns % self.whole().ns);
        let index = self.index_at(rest);
        let start = self.totals[index];
        laps as f64 * self.whole().bytes + start.bytes + self.steps[index].rate_bps / 8e9 * (rest - start.ns) as f64
    }

    /// Returns the nanoseconds that the link needs to carry its first `bytes`. This is the inverse of `capacity_until`.
    pub fn time_for(&self, bytes: f64) -> u64 {
        let (laps, rest) = (bytes.div_euclid(self.whole().bytes), bytes.rem_euclid(self.whole().bytes));
        let index = self.totals.partition_point(|total| total.bytes <= rest) - 1;
        let start = self.totals[index];
        laps as u64 * self.whole().ns + start.ns + ((rest - start.bytes) * 8e9 / self.steps[index].rate_bps) as u64
    }

    fn whole(&self) -> Total {
        self.totals[self.steps.len()]
    }

    fn index_at(&self, ns: u64) -> usize {
        self.totals.partition_point(|total| total.ns <= ns) - 1
    }
}

fn step(line: &str) -> Option<Step> {
    let number = |word: &str| word.parse::<f64>().ok().filter(|number| (0.0..1e9).contains(number));
    let numbers: Vec<f64> = line.split_whitespace().map(number).collect::<Option<_>>()?;
    let [length, mbps, delay, percent] = numbers[..] else { return None };
    let ms = |ms: f64| Duration::from_secs_f64(ms / 1e3);
    (percent <= 100.0).then(|| Step {
        length: ms(length),
        rate_bps: mbps * 1e6,
        delay: ms(delay),
        loss: percent / 100.0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn a_trace_repeats_and_carries_nothing_during_a_pause() {
        let trace = Trace::parse("\u{feff}# comment\r\n10 8 20 0\r\n\r\n5 0 30 50 # a pause\r\n").unwrap();
        assert_eq!([5, 12, 20].map(|ms| trace.capacity_until(ms * MS).round()), [5000.0, 10_000.0, 15_000.0]);
        assert_eq!([5000.0, 11_000.0].map(|bytes| trace.time_for(bytes)), [5 * MS, 16 * MS]);
        assert_eq!((trace.step_at(27 * MS).loss, trace.min_delay()), (0.5, Duration::from_millis(20)));
    }

    #[test]
    fn a_malformed_trace_is_refused_with_its_line() {
        for bad in ["10 8 20", "10 8 20 0 1", "10 fast 20 0", "10 -8 20 0", "10 8 20 101", "inf 8 20 0"] {
            assert!(matches!(Trace::parse(&format!("# comment\n{bad}\n")), Err(TraceError::Line(2))), "{bad}");
        }
        for empty in ["", "10 0 20 0"] {
            assert!(matches!(Trace::parse(empty), Err(TraceError::NoCapacity)));
        }
    }
}
