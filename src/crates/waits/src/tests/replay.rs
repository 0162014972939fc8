//! Replays the timing of two programs through both agents' recorders, in steps of one virtual millisecond.

use crate::{Check, End, Progress, QueueGauge, Stall, Verdict, WaitRecorder, triage};
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// The unsent bytes that a carrier accepts.
const CARRIER_BYTES: u64 = 128_000;
/// The size of an acknowledgement of SSH, and of a small request.
pub(crate) const SMALL_BYTES: u64 = 36;

/// Takes the time in milliseconds and the total bytes received, and returns the total bytes written.
pub(crate) type Program = Box<dyn FnMut(u64, u64) -> u64>;

/// Writes `first` bytes at once, and `reply` bytes for each `unit` that arrives, after `work_ms` for each in parallel.
pub(crate) fn replying(first: u64, unit: u64, reply: u64, work_ms: u64) -> Program {
    let mut arrivals = vec![];
    Box::new(move |now, received| {
        arrivals.push(received);
        first + now.checked_sub(work_ms).map_or(0, |then| arrivals[then as usize] / unit * reply)
    })
}

/// Writes `bytes` at each interval, whatever arrives.
pub(crate) fn ticking(interval_ms: u64, bytes: u64) -> Program {
    Box::new(move |now, _| (1 + now / interval_ms) * bytes)
}

/// Callers that begin `stagger_ms` apart, and send a request for each response.
pub(crate) fn calling(callers: u64, stagger_ms: u64, response: u64) -> Program {
    Box::new(move |now, received| (callers.min(1 + now / stagger_ms) + received / response) * SMALL_BYTES)
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Line {
    pub mbps: u64,
    pub rtt_ms: u64,
}

struct Site {
    program: Program,
    recorder: WaitRecorder,
    gauge: QueueGauge,
    progress: Progress,
    transmitted: u64,
    /// The total bytes transmitted, for each millisecond of the way to the other site.
    under_way: VecDeque<u64>,
}

impl Site {
    fn step(&mut self, ms: u64, received: u64, line: Line) {
        let now = Mono::from_ms(ms);
        let before = self.progress;
        let written = (self.program)(ms, received);
        let sent = written.min(self.transmitted + CARRIER_BYTES);
        let is_check_due = ms.is_multiple_of(1000);

        if sent > before.sent || received > before.received || is_check_due {
            match before.stall {
                Some(_) => self.gauge.note_full(now, before.sent),
                None => self.gauge.sample(now, before.sent, || (before.sent - self.transmitted) as usize),
            }
            let stall = (written > sent).then_some(Stall::Carrier);
            self.progress = Progress { sent, received, stall, was_queued: self.gauge.is_queued() };
            self.recorder.handle_poll(now, now, self.progress);
        }
        if is_check_due {
            self.recorder.handle_check(now, line.check(), || None);
        }

        self.transmitted = sent.min(self.transmitted + line.mbps * 125);
        self.under_way.push_back(self.transmitted);
    }
}

impl Line {
    pub(crate) fn check(self) -> Check {
        Check { round_trip: Duration::from_millis(self.rtt_ms), ..Check::default() }
    }

    /// Returns the verdict on a flow that is still open after 20 s.
    pub(crate) fn verdict(self, client: Program, server: Program) -> Verdict {
        self.verdict_at(20_000, false, [client, server])
    }

    pub(crate) fn verdict_at(self, end_ms: u64, has_ended: bool, [client, server]: [Program; 2]) -> Verdict {
        let mut sites = [(End::Client, client), (End::Server, server)].map(|(end, program)| Site {
            program,
            recorder: WaitRecorder::new(end, false, Progress::default(), self.check()),
            gauge: QueueGauge::default(),
            progress: Progress::default(),
            transmitted: 0,
            under_way: vec![0; self.rtt_ms as usize / 2].into(),
        });
        for ms in 1..=end_ms {
            for at in [0, 1] {
                let received = sites[1 - at].under_way.pop_front().unwrap();
                sites[at].step(ms - 1, received, self);
            }
        }

        let [source, target] = sites.map(|mut site| {
            if has_ended {
                site.recorder.finish(Mono::from_ms(end_ms));
            }
            site.recorder.read(Mono::from_ms(end_ms))
        });
        let [at_source, at_target] = [(source, target), (target, source)].map(|(own, other)| {
            let times = if has_ended { other.total.times } else { other.recent.times };
            triage(&own, Some(times), has_ended).unwrap()
        });
        assert_eq!(at_source.shares[0].0, at_target.shares[0].0, "the agents disagree");
        at_source
    }
}
