//! Both directions of a link, and the links that have names.

use crate::{
    path::{Burst, Conditions, CrossTraffic, MIN_QUEUE_BYTES, Policer},
    trace::{Step, Trace, TraceError},
};
use std::{fmt, sync::Arc, time::Duration};

/// The time for which the queue of a recorded link holds data at the link's mean rate.
const RECORDED_QUEUE: Duration = Duration::from_millis(250);

/// A link whose data flows `down` and whose acknowledgements flow `up`.
#[derive(Debug, Clone, PartialEq)]
pub struct Link {
    pub name: String,
    /// With a trace, this holds the trace's mean rate and its lowest delay.
    pub down: Conditions,
    pub up: Conditions,
    /// Replaces the rate and the delay of `down`, and adds to its loss.
    pub trace: Option<Arc<Trace>>,
}

impl Link {
    /// Returns a symmetric link with a constant rate and delay, whose queue holds one bandwidth-delay product.
    pub fn constant(name: &str, mbps: f64, rtt_ms: u64) -> Link {
        let delay = Duration::from_millis(rtt_ms) / 2;
        let both = Conditions { delay, rate_bps: Some((mbps * 1e6) as u64), ..Conditions::default() };
        Link { name: name.to_owned(), down: both, up: both, trace: None }
    }

    /// Changes the conditions of both directions.
    pub fn with(mut self, change: impl Fn(&mut Conditions)) -> Link {
        change(&mut self.down);
        change(&mut self.up);
        self
    }

    /// Returns one link for each kind of impairment that real links have.
    pub fn impaired() -> Vec<Link> {
        let ms = Duration::from_millis;
        // The delay varies by 15 ms around 40 ms in each direction, and the queue holds 80 ms.
        let jitter = |name| {
            Link::constant(name, 20.0, 50).with(|both| (both.jitter, both.queue_bytes) = (ms(30), Some(200_000)))
        };
        let mut policer = Link::constant("policer", 400.0, 80);
        policer.down.policer = Some(Policer { rate_bps: 30_000_000, burst_bytes: 100_000 });
        let mut narrow = Link::constant("narrow-return", 50.0, 60);
        narrow.up.rate_bps = Some(1_000_000);
        let mut cross = Link::constant("cross-traffic", 30.0, 60);
        cross.down.cross_traffic = Some(CrossTraffic { rate_bps: 12_000_000, on: ms(3000), off: ms(3000) });
        let step = |mbps: f64| Step { length: ms(5000), rate_bps: mbps * 1e6, delay: ms(30), loss: 0.0 };
        let steps = Trace::new([40.0, 8.0, 30.0, 4.0].map(step).into()).expect("the steps have a rate");
        vec![
            jitter("jitter"),
            jitter("jitter-loss").with(|both| both.loss = 0.02),
            policer,
            Link::constant("reordering", 20.0, 80).with(|both| (both.jitter, both.reorder) = (ms(10), true)),
            Link::constant("heavy-loss", 20.0, 80).with(|both| both.loss = 0.15),
            Link::constant("shallow", 30.0, 100).with(|both| both.queue_bytes = Some(30_000)),
            Link::constant("bloated", 10.0, 40).with(|both| both.queue_bytes = Some(1_250_000)),
            Link::constant("radio", 30.0, 40).with(|both| (both.slot, both.queue_bytes) = (ms(20), Some(400_000))),
            narrow,
            cross,
            Link::traced("rate-steps", steps),
        ]
    }

    /// Returns a link that loses about 100 packets in a row after every 2,000, in each direction.
    pub fn long_bursts() -> Link {
        let burst = Burst { enter: 0.0005, leave: 0.01, loss: 1.0 };
        Link::constant("long-bursts", 30.0, 120).with(|both| both.burst = Some(burst))
    }

    /// Reads a recorded link from a trace file, and names it after the file.
    pub fn recorded(file: &std::path::Path) -> Result<Link, TraceError> {
        let name = file.file_stem().unwrap_or_default().to_string_lossy();
        Ok(Link::traced(&name, Trace::parse(&std::fs::read_to_string(file)?)?))
    }

    /// Returns a link that follows a trace. Its return path has the trace's lowest delay and no rate limit.
    pub fn traced(name: &str, trace: Trace) -> Link {
        let up = Conditions { delay: trace.min_delay(), ..Conditions::default() };
        let rate_bps = trace.mean_rate_bps();
        let queue_bytes = ((rate_bps / 8.0 * RECORDED_QUEUE.as_secs_f64()) as u64).max(MIN_QUEUE_BYTES);
        let down = Conditions { rate_bps: Some(rate_bps as u64), queue_bytes: Some(queue_bytes), ..up };
        Link { name: name.to_owned(), down, up, trace: Some(Arc::new(trace)) }
    }

    /// Returns the propagation delay of both directions together, without jitter.
    pub fn rtt(&self) -> Duration {
        self.down.delay + self.up.delay
    }

    /// Returns the bytes of IP packets that the direction `down` can send in its first `time`, including those that it
    /// then loses and those of cross traffic. The result is infinite for a link without a rate limit.
    pub fn capacity_bytes(&self, time: Duration) -> f64 {
        let at_rate = |bps: u64| bps as f64 / 8.0 * time.as_secs_f64();
        let line = match &self.trace {
            Some(trace) => trace.capacity_until(time.as_nanos() as u64),
            None => self.down.rate_bps.map_or(f64::INFINITY, at_rate),
        };
        self.down.policer.map_or(line, |policer| line.min(at_rate(policer.rate_bps) + policer.burst_bytes as f64))
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Link { down, up, .. } = self;
        let (mbps, ms) = (|bps: u64| bps as f64 / 1e6, |time: Duration| time.as_secs_f64() * 1e3);
        write!(f, "{:.0} ms RTT", ms(self.rtt()))?;
        if let Some((rate, queue)) = down.rate_bps.zip(down.queue_limit_bytes()) {
            let varying = if self.trace.is_some() { " on average" } else { "" };
            write!(f, ", {:.1} Mbit/s{varying}, queue of {:.0} ms", mbps(rate), queue as f64 * 8e3 / rate as f64)?;
        }
        if down.mean_loss() > 0.0 {
            let bursts = if down.burst.is_some() { " in bursts" } else { "" };
            write!(f, ", {:.2} % loss{bursts}", down.mean_loss() * 100.0)?;
        }
        if !down.jitter.is_zero() {
            write!(f, ", jitter of {:.0} ms{}", ms(down.jitter), if down.reorder { " with reordering" } else { "" })?;
        }
        if !down.slot.is_zero() {
            write!(f, ", radio bursts every {:.0} ms", ms(down.slot))?;
        }
        if let Some(Policer { rate_bps, burst_bytes }) = down.policer {
            write!(f, ", policed to {:.1} Mbit/s with a burst of {} kB", mbps(rate_bps), burst_bytes / 1000)?;
        }
        if let Some(cross) = down.cross_traffic {
            write!(f, ", cross traffic of {:.1} Mbit/s at times", mbps(cross.rate_bps))?;
        }
        match up.rate_bps {
            Some(rate) if Some(rate) < down.rate_bps => write!(f, ", return path of {:.2} Mbit/s", mbps(rate)),
            _ => Ok(()),
        }
    }
}
