//! Helpers that omit empty values from generated JSON.

use serde_json::{Map, Value};

/// Removes the null and empty entries from a map.
pub fn without_empty(mut map: Value) -> Value {
    if let Value::Object(entries) = &mut map {
        entries.retain(|_, value| !is_empty(value) && *value != "");
    }
    map
}

/// Returns whether a value is null, or an empty list or map.
pub(crate) fn is_empty(value: &Value) -> bool {
    value.is_null()
        || value.as_array().is_some_and(Vec::is_empty)
        || value.as_object().is_some_and(Map::is_empty)
}
