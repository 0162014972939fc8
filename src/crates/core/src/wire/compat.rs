//! The parts of the wire format that only release 963e031 needs.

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
    /// Returns whether release 963e031 wrote this floor. Agents of that release also reject live records up to such a
    /// floor, so its owner replaces it with a floor in the current format.
    pub fn has_old_format(&self) -> bool {
        *self != Self::at(self.version())
    }
}
