//! The license: its document, the keys that may sign it, its state at a given time, and what each state permits
//! (licensing.md). This module does no I/O; callers handle files, clocks and sockets.

mod allow;
mod clock;
mod document;
mod entitlement;
mod features;
mod limits;
mod roots;
mod state;
mod strict_json;

pub use allow::{EndpointGroup, OWN_RENEWAL_COMMAND, RENEWAL_COMMAND};
pub(crate) use clock::median_time;
pub use clock::{ClockSnapshot, EffectiveClock, MARK_PERSIST_INTERVAL, TICK_INTERVAL};
pub use document::{LICENSE_MAX_BYTES, LicenseDocument, LicenseError, Terms};
pub use entitlement::{Entitlement, check_admission};
pub use features::{Features, IP_TUNNEL, KCP, KNOWN_FEATURES, features_of};
pub use roots::{TrustRoots, key_id};
pub use state::{State, days_left, grace_ends_at, read_only_ends_at, state_at, state_since, warning_begins_at};
pub use strict_json::{JsonError, parse as parse_strict_json};

#[cfg(test)]
mod tests;
