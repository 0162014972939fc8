//! The parts of the wire format that exist only for compatibility with the old release 963e031.

use super::record::FloorBody;
use serde_json::Value;

/// Unwraps a list of records. Release 963e031 sends some lists inside an object, under the key `list`.
pub(super) fn unwrap_record_list(value: Value) -> Value {
    match value {
        Value::Object(mut wrapper) => wrapper.remove("list").unwrap_or_default(),
        list => list,
    }
}

impl FloorBody {
    /// Returns whether this `floor` record, which holds the version up to which its owner has discarded tombstones, has
    /// the format of the old release 963e031. Agents of that release reject every record up to that version, not only
    /// tombstones, so the owner rewrites such a `floor` record in the current format.
    pub fn has_old_format(&self) -> bool {
        *self != Self::at(self.version())
    }
}
