//! What one agent has seen a TCP flow wait for (dataplane.md §13). Peers exchange these times to reach a verdict.

use arctic_core::model::words;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, ops::AddAssign, time::Duration};

words! {
    /// The state of a flow at one agent. "The application" is the client at the source peer, and the server at the target peer.
    pub enum Wait {
        /// The application's receive window is full.
        NotReading, "not_reading";
        /// The application has received data in strict turns, and is the next to send.
        Responding, "responding";
        /// The application goes on sending by itself after a pause.
        Pausing, "pausing";
        /// The service's bandwidth limit holds data back.
        Limit, "limit";
        /// The agent has more work than it gets processor time for.
        Processor, "processor";
        /// Data for the other peer has been queued for an RTT or more, although that peer's receive window is open.
        Path, "path";
        /// The same, for less than an RTT so far.
        Burst, "burst";
        /// Data for the other peer is queued, because that peer's receive window is full.
        PeerWindow, "peer_window";
        /// The first RTT between sending data to the other peer and getting a response.
        RoundTrip, "round_trip";
        /// The rest of the time until that response.
        Late, "late";
        /// The time between two pieces of data from the other peer.
        Arriving, "arriving";
        /// Data is under way in both directions at once, so neither end has the turn.
        Overlap, "overlap";
        /// A silence that no data has ended.
        Silent, "silent";
        /// The flow has carried nothing yet, or only waited to be closed.
        Idle, "idle";
        Unknown, "unknown";
    }
}

const RESPONSES_KEY: &str = "responses";

/// The time that a flow has spent in each state. In JSON, the times are microseconds, and zeros are left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "BTreeMap<String, u64>", into = "BTreeMap<String, u64>")]
pub struct WaitTimes {
    micros: [u64; Wait::ALL.len()],
    /// The number of responses of the server, which together took the time of [`Wait::Responding`].
    pub responses: u64,
}

impl WaitTimes {
    pub fn of(&self, wait: Wait) -> Duration {
        Duration::from_micros(self.micros[wait as usize])
    }

    pub fn total(&self) -> Duration {
        Duration::from_micros(self.micros.iter().fold(0, |sum, micros| sum.saturating_add(*micros)))
    }

    pub fn spend(&mut self, wait: Wait, time: Duration) {
        let micros = &mut self.micros[wait as usize];
        *micros = micros.saturating_add(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    }

    /// Returns the time that was added since `earlier`.
    pub fn since(&self, earlier: &Self) -> Self {
        let micros = std::array::from_fn(|wait| self.micros[wait].saturating_sub(earlier.micros[wait]));
        Self { micros, responses: self.responses.saturating_sub(earlier.responses) }
    }

    /// Moves up to `most` of one state's time to another.
    pub(crate) fn shift(&mut self, most: Duration, from: Wait, to: Wait) {
        let time = most.min(self.of(from));
        self.micros[from as usize] -= time.as_micros() as u64;
        self.spend(to, time);
    }
}

impl AddAssign for WaitTimes {
    fn add_assign(&mut self, more: Self) {
        Wait::ALL.into_iter().for_each(|wait| self.spend(wait, more.of(wait)));
        self.responses = self.responses.saturating_add(more.responses);
    }
}

impl From<WaitTimes> for BTreeMap<String, u64> {
    fn from(times: WaitTimes) -> Self {
        let all = Wait::ALL.map(Wait::text).into_iter().zip(times.micros).chain([(RESPONSES_KEY, times.responses)]);
        all.filter(|(_, value)| *value > 0).map(|(key, value)| (key.to_owned(), value)).collect()
    }
}

impl From<BTreeMap<String, u64>> for WaitTimes {
    /// A state that a later release has added counts as [`Wait::Unknown`].
    fn from(mut all: BTreeMap<String, u64>) -> Self {
        let mut times = Self { responses: all.remove(RESPONSES_KEY).unwrap_or(0), ..Self::default() };
        for (key, micros) in all {
            let known = Wait::ALL.into_iter().find(|wait| wait.text() == key);
            times.spend(known.unwrap_or(Wait::Unknown), Duration::from_micros(micros));
        }
        times
    }
}
