use super::state::{State, state_at};
use arctic_core::model::{Mono, UnixTime};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How often the agent updates the clock that license checks use (licensing.md §3).
pub const TICK_INTERVAL: Duration = Duration::from_secs(60);
/// How often the agent saves the state of the clock that license checks use. The state is also saved at shutdown, and
/// when a suspect forward jump of the wall clock begins or ends (licensing.md §4). Saving more often wears flash.
pub const MARK_PERSIST_INTERVAL: Duration = Duration::from_secs(6 * 60 * 60);
/// How far the wall clock may be ahead of the expected time before license checks suspect that it is wrong. The
/// expected time is the last confirmed time plus the uptime since then.
const LEAD_ALLOWED: Duration = Duration::from_secs(24 * 60 * 60);
/// How long, in uptime, a suspicious forward jump of the wall clock must persist before license checks accept it
/// without confirmation by peers.
const LEAD_ACCEPTED_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
const PEERS_AGREE_WITHIN: Duration = Duration::from_secs(5 * 60);

/// The clock that license checks use. Its time is the later of the wall clock and a high-water mark, which is the
/// latest confirmed time and does not follow sudden forward jumps (licensing.md §4).
///
/// The anchor is the last confirmed pair of wall-clock and monotonic time. It is set at startup, when peers agree with
/// the wall clock, and when a jump has lasted long enough. Between confirmations, the wall clock may gain
/// `LEAD_ALLOWED` in total, not per tick.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EffectiveClock {
    wall: UnixTime,
    mono: Mono,
    mark: UnixTime,
    anchor: UnixTime,
    anchor_mono: Mono,
    lead: Option<Lead>,
}

/// The part of the license clock that is saved across restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockSnapshot {
    pub mark: UnixTime,
    pub lead: Option<Lead>,
}

/// A suspect forward jump: the wall clock has advanced further than the elapsed time explains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lead {
    uptime_ms: u64,
    /// The time that the wall clock would show with the smallest lead that it has had since its suspect forward jump.
    /// If the jump lasts for a day of uptime, license checks accept this time as confirmed.
    lasting: UnixTime,
}

impl EffectiveClock {
    /// Creates the license clock of an agent that has no saved clock state. At bootstrap, the wall clock is trusted.
    pub fn start(now: UnixTime, mono: Mono) -> Self {
        Self { wall: now, mono, mark: now, anchor: now, anchor_mono: mono, lead: None }
    }

    /// Restores the clock for license checks after a restart. The downtime is unknown, so the saved high-water mark is
    /// the last confirmed time.
    pub fn resume(snapshot: &ClockSnapshot, now: UnixTime, mono: Mono) -> Self {
        let ClockSnapshot { mark, lead } = *snapshot;
        let mut clock = Self { wall: now, mono, mark, anchor: mark, anchor_mono: mono, lead };
        clock.handle_tick(now, mono, None);
        clock
    }

    pub fn snapshot(&self) -> ClockSnapshot {
        ClockSnapshot { mark: self.mark, lead: self.lead }
    }

    /// Advances the clock for license checks to the current wall-clock and monotonic time. `peers_median` is the median
    /// time of the healthy peers, if there are any.
    pub fn handle_tick(&mut self, now: UnixTime, mono: Mono, peers_median: Option<UnixTime>) {
        let elapsed = mono - self.mono;
        (self.wall, self.mono) = (now, self.mono.max(mono));
        if peers_median.is_some_and(|median| differ_by(median, now) <= PEERS_AGREE_WITHIN) {
            return self.confirm(now);
        }
        if now <= self.latest_plausible_time().max(self.mark) {
            self.lead = None;
            self.mark = self.mark.max(now);
            return;
        }
        let lead = match self.lead {
            None => Lead { uptime_ms: 0, lasting: now },
            Some(Lead { uptime_ms, lasting }) => {
                let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
                Lead { uptime_ms: uptime_ms.saturating_add(elapsed_ms), lasting: lasting.plus(elapsed).min(now) }
            }
        };
        self.lead = Some(lead);
        if Duration::from_millis(lead.uptime_ms) >= LEAD_ACCEPTED_AFTER {
            self.confirm(lead.lasting);
            // Any further jump beyond the accepted lead must last for a day of its own.
            if now > self.latest_plausible_time() {
                self.lead = Some(Lead { uptime_ms: 0, lasting: now });
            } else {
                self.mark = self.mark.max(now);
            }
        }
    }

    /// Returns the effective time for license checks, which is the later of the wall clock and the latest time
    /// confirmed so far (T in licensing.md §4).
    pub fn effective_time(&self) -> UnixTime {
        self.wall.max(self.mark)
    }

    /// Returns the time against which a renewed license is checked. Normally this is the time that all license checks
    /// use. After a suspect forward jump of the wall clock it is the latest confirmed time, so that a wrong clock
    /// cannot make every license look expired.
    pub(crate) fn trusted_time(&self) -> UnixTime {
        if self.is_suspect() { self.mark } else { self.effective_time() }
    }

    pub fn is_suspect(&self) -> bool {
        self.lead.is_some()
    }

    /// Returns the license clock's high-water mark, which is the latest time confirmed so far. It never decreases.
    pub fn mark(&self) -> UnixTime {
        self.mark
    }

    /// Returns the state of a license, such as valid or suspended, at the time that license checks use. A suspect
    /// forward jump of the wall clock alone cannot make the state worse than `read_only`.
    pub fn state(&self, expires_at: UnixTime) -> State {
        let state = state_at(expires_at, self.effective_time());
        if self.is_suspect() { state.min(state_at(expires_at, self.mark).max(State::ReadOnly)) } else { state }
    }

    fn latest_plausible_time(&self) -> UnixTime {
        self.anchor.plus(self.mono - self.anchor_mono).plus(LEAD_ALLOWED)
    }

    fn confirm(&mut self, at: UnixTime) {
        (self.anchor, self.anchor_mono) = (at, self.mono);
        self.mark = self.mark.max(at);
        self.lead = None;
    }
}

/// Returns the median of the times that the healthy peers report. With an even count it returns the earlier middle
/// value, so that one of two peers cannot confirm a forward jump.
pub(crate) fn median_time(mut times: Vec<UnixTime>) -> Option<UnixTime> {
    times.sort_unstable();
    times.get(times.len().saturating_sub(1) / 2).copied()
}

fn differ_by(a: UnixTime, b: UnixTime) -> Duration {
    a.saturating_since(b).max(b.saturating_since(a))
}
