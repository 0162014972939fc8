use arctic_core::model::{UnixTime, json_words};
use std::time::Duration;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const WARNING_BEFORE: Duration = Duration::from_secs(30 * DAY.as_secs());
const GRACE_AFTER: Duration = Duration::from_secs(14 * DAY.as_secs());
const READ_ONLY_UNTIL_AFTER: Duration = Duration::from_secs(44 * DAY.as_secs());

json_words! {
    /// The state of a license, from best to worst (licensing.md §3).
    #[derive(Hash)]
    pub enum State {
        Valid, "valid";
        Warning, "warning";
        GracePeriod, "grace_period";
        ReadOnly, "read_only";
        Suspended, "suspended";
    }
}

impl State {
    /// Returns the license state as it is written in a sentence, such as `read-only` in `license read-only`.
    pub fn spoken(self) -> &'static str {
        match self {
            State::GracePeriod => "in its grace period",
            State::ReadOnly => "read-only",
            other => other.text(),
        }
    }
    /// Returns whether the operator should be warned to renew the license.
    pub fn warns(self) -> bool {
        self > State::Valid
    }
}

/// Returns the state, at the effective time `at`, of a license that expires at `expires_at`.
pub fn state_at(expires_at: UnixTime, at: UnixTime) -> State {
    let has_begun = |state: &State| at >= state_since(UnixTime::default(), expires_at, *state);
    State::ALL.into_iter().rfind(has_begun).unwrap_or(State::Valid)
}

/// Returns the time at which a license with these dates enters `state`.
pub fn state_since(issued_at: UnixTime, expires_at: UnixTime, state: State) -> UnixTime {
    match state {
        State::Valid => issued_at,
        State::Warning => warning_begins_at(expires_at).max(issued_at),
        State::GracePeriod => expires_at,
        State::ReadOnly => grace_ends_at(expires_at),
        State::Suspended => read_only_ends_at(expires_at),
    }
}

pub fn warning_begins_at(expires_at: UnixTime) -> UnixTime {
    expires_at.minus(WARNING_BEFORE)
}
pub fn grace_ends_at(expires_at: UnixTime) -> UnixTime {
    expires_at.plus(GRACE_AFTER)
}
pub fn read_only_ends_at(expires_at: UnixTime) -> UnixTime {
    expires_at.plus(READ_ONLY_UNTIL_AFTER)
}

/// Returns the number of whole days until the license expires, rounded down. The result is negative once the license
/// has expired.
pub fn days_left(expires_at: UnixTime, at: UnixTime) -> i64 {
    let day_ms = DAY.as_millis() as i64;
    (expires_at.as_ms() as i64 - at.as_ms() as i64).div_euclid(day_ms)
}
