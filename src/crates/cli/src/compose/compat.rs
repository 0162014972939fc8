//! Adapts compose plans to older agents, which run Arctic's first release (commit 963e031) or its second (commit
//! 867fc11).

use serde_json::{Map, Value};

/// Removes `fail_closed` and `avoid_metered` from the request for a new service if they have their default values.
///
/// Needed for 963e031 and 867fc11, which reject an unknown field whatever its value.
pub fn omit_default_flags(body: &mut Map<String, Value>) {
    body.retain(|key, value| !["fail_closed", "avoid_metered"].contains(&key.as_str()) || *value == true);
}
