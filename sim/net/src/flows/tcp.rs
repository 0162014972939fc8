//! Times downloads by Linux's TCP that the session carries as packets.

use super::{Controller, Download, FlowCase, Mix, Program};
use crate::{Link, Transfer, world::ns};
use std::time::Duration;

/// The payload of a full segment with timestamps.
const SEGMENT_BYTES: usize = 1448;
/// The pause between two downloads, and the time after which a download counts as stuck.
const PAUSE: Duration = Duration::from_secs(3);
const TIME_MAX: Duration = Duration::from_secs(300);

/// A download of a fixed size.
#[derive(Debug, Clone)]
pub struct TcpDownload {
    pub link: Link,
    pub bytes: usize,
}

/// What one download through the session has taken.
#[derive(Debug, Clone, Copy)]
pub struct TcpOutcome {
    pub time: Duration,
    /// The share of the sender's bytes that was parity.
    pub parity: f64,
}

impl TcpDownload {
    fn mix(&self) -> Mix {
        let packets = Some(self.bytes.div_ceil(SEGMENT_BYTES));
        Mix { download: Some(Download { packets, ..Download::TCP }), ..Mix::default() }
    }

    /// Returns the time by plain routing on the same link without loss.
    pub fn ideal_time(&self) -> Duration {
        let case = FlowCase::new(String::new(), self.link.clone(), self.mix());
        case.route_plainly(&case.lossless_link(), 1, TIME_MAX).download_time().expect("the download ends")
    }

    /// Runs `count` downloads one after the other in a new session.
    pub fn carry(&self, seed: u64, count: usize) -> Vec<TcpOutcome> {
        let mut session = Transfer::bonded(std::slice::from_ref(&self.link), seed);
        (0..count).map(|_| self.carry_in(&mut session)).collect()
    }

    /// Runs the download in a session that carries nothing else.
    fn carry_in(&self, session: &mut Transfer) -> TcpOutcome {
        let start = session.world.now;
        session.size = 0;
        session.world.application[0].program = Some(Program::new(self.mix(), ns(start), self.link.rtt(), 1));

        let (mut parity, mut sent) = (0, 0);
        loop {
            let finished = session.world.application[0].program.as_ref().and_then(Program::download_time);
            let outcome = session.run(if finished.is_some() { PAUSE } else { self.link.rtt() });
            parity += outcome.parity_bytes;
            sent += outcome.hub_bytes;
            if let Some(time) = finished {
                return TcpOutcome { time, parity: parity as f64 / sent as f64 };
            }
            assert!(session.world.now - start < TIME_MAX, "the download is stuck on {}", self.link);
        }
    }
}

impl Download {
    /// An endless download by Linux's TCP.
    pub const TCP: Self = Self { controller: Controller::LinuxTcp, bytes: 1500, ..super::cases::BULK };
}
