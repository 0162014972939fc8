//! Describes the traffic with another inline server in the same words for every command.

use arctic_api_types::responses::InlineTraffic;
use serde_json::{Value, json};

/// Returns the state and its time, as in "carried since 2027-01-05T21:00:00Z".
pub(crate) fn state_text(traffic: &InlineTraffic) -> String {
    format!("{} since {}", traffic.state, traffic.since)
}

/// Returns the same, followed by the reason if the traffic is not carried.
pub(crate) fn text(traffic: &InlineTraffic) -> String {
    match &traffic.reason {
        Some(reason) => format!("{}, and in clear because {reason}", state_text(traffic)),
        None => state_text(traffic),
    }
}

/// Replaces the key `inline` of a record with that text, for a table.
pub(crate) fn put_into_words(record: &mut Value, traffic: Option<&InlineTraffic>) {
    if let Some(traffic) = traffic {
        record["inline"] = json!(text(traffic));
    }
}
