//! Deserializers that treat `null` and values of the wrong JSON type as absent.
//!
//! Docker's clients are written in Go and send `null` for empty lists, maps and structures.

use serde::de::DeserializeOwned;
use serde::{Deserialize as _, Deserializer};
use serde_json::{Map, Value};

/// A JSON object with arbitrary keys.
pub type JsonObject = Map<String, Value>;

/// Parses a JSON object as one of the request types. Any other value gives the type's default.
pub fn parse<T: DeserializeOwned + Default>(value: &Value) -> T {
    parse_object(value).unwrap_or_default()
}

fn parse_object<T: DeserializeOwned>(value: &Value) -> Option<T> {
    // Without this check, serde would also read a structure from an array of its field values.
    if !value.is_object() {
        return None;
    }
    T::deserialize(value).ok()
}

/// Deserializes a string, number, boolean or map.
pub(super) fn or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    input: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(Value::deserialize(input)?).unwrap_or_default())
}

/// Deserializes a field that holds a JSON object.
pub(super) fn object<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    input: D,
) -> Result<T, D::Error> {
    Ok(parse(&Value::deserialize(input)?))
}

/// Deserializes an optional structure, for fields where the caller must tell an absent structure from an empty one.
pub(super) fn optional_object<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    input: D,
) -> Result<Option<T>, D::Error> {
    Ok(parse_object(&Value::deserialize(input)?))
}

/// Deserializes a field that holds an array of JSON objects.
pub(super) fn objects<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    input: D,
) -> Result<Vec<T>, D::Error> {
    let list = Value::deserialize(input)?;
    Ok(list.as_array().into_iter().flatten().map(parse).collect())
}
