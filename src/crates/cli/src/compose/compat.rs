//! Adapts compose plans to older agents, which run Arctic's first release (commit 963e031) or its second (commit
//! 867fc11).

use serde_json::{Map, Value};

/// Removes `fail_closed` from the request for a new service if it has its default value.
///
/// Needed for 963e031 and 867fc11, which reject the unknown field whatever its value.
pub fn omit_default_fail_closed(body: &mut Map<String, Value>) {
    body.retain(|key, value| key != "fail_closed" || *value == true);
}
