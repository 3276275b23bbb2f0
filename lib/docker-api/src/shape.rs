//! Checks JSON against the shape of a request, and brings it into one form.
//!
//! As in Docker, keys match without regard to case, and `null` is the same as an absent field. Unlike in Docker, an unknown
//! field is an error. Errors name the field, but never its value, which may be a secret.

use bulkhead_proto::text::printable;
use bulkhead_proto::wire::Label;
use serde_json::{Map, Value};

use crate::error::ApiError;

/// The values that a field accepts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    Text,
    Flag,
    /// A `u32`.
    Count,
    /// A `u64`.
    Amount,
    /// An amount, or -1 for no limit.
    Limit,
    /// A number from 0 to 1.
    Ratio,
    /// One of these words.
    Word(&'static [&'static str]),
    /// One of these words. The first is filled in if the field is absent.
    Choice(&'static [&'static str]),
    /// An object with any keys, whose values are strings.
    Pairs,
    List(&'static Shape),
    Object(&'static [(&'static str, Shape)]),
    /// Only the zero value, which clients send for a field that is not set. The text says what to do instead.
    Unsupported(&'static str),
}

impl Shape {
    /// Returns `value` with Docker's spelling of each key, and without empty strings, lists and maps as fields.
    pub(crate) fn normalize(self, path: &str, value: &Value) -> Result<Value, ApiError> {
        let expect = |is_valid: bool, expected: &str| match is_valid {
            true => Ok(value.clone()),
            false => Err(ApiError::field(path, format!("expected {expected}"))),
        };
        match (self, value) {
            (Self::Unsupported(_), _) if is_zero(value) => Ok(Value::Null),
            (Self::Unsupported(hint), _) => Err(ApiError::field(path, format!("not supported; {hint}"))),
            (Self::Choice(words), _) if value.is_null() || value == "" => Ok(words[0].into()),
            (_, Value::Null) => Ok(Value::Null),
            (Self::Text, _) => expect(value.is_string(), "a string"),
            (Self::Flag, _) => expect(value.is_boolean(), "true or false"),
            (Self::Count, _) => expect(
                value.as_u64().is_some_and(|number| u32::try_from(number).is_ok()),
                "a whole number from 0 to 4294967295",
            ),
            (Self::Amount, _) => expect(value.is_u64(), "a whole number that is not negative"),
            (Self::Limit, _) => expect(
                value.is_u64() || value.as_i64() == Some(-1),
                "a whole number, or -1",
            ),
            (Self::Ratio, _) => expect(
                value.as_f64().is_some_and(|ratio| (0.0..=1.0).contains(&ratio)),
                "a number from 0 to 1",
            ),
            (Self::Word(words) | Self::Choice(words), _) => {
                match words.iter().find(|word| word.eq_ignore_ascii_case(text(value))) {
                    Some(word) => Ok((*word).into()),
                    None => expect(value == "", &words.join(" or ")),
                }
            }
            (Self::Pairs, Value::Object(pairs)) if pairs.is_empty() => Ok(Value::Null),
            (Self::Pairs, _) => expect(
                value
                    .as_object()
                    .is_some_and(|pairs| pairs.values().all(Value::is_string)),
                "an object with strings as values",
            ),
            (Self::List(shape), Value::Array(list)) if !list.contains(&Value::Null) => {
                let entries = list.iter().enumerate();
                entries
                    .map(|(index, entry)| shape.normalize(&format!("{path}[{index}]"), entry))
                    .collect()
            }
            (Self::List(_), _) => expect(false, "a list without null"),
            (Self::Object(fields), _) => normalize_object(path, value, fields, |name, shape, value| {
                shape.normalize(name, value)
            }),
        }
    }
}

/// Matches the keys of an object to `fields`, and calls `normalize` with the path, the description and the value of each.
pub(crate) fn normalize_object<T>(
    path: &str,
    value: &Value,
    fields: &[(&str, T)],
    normalize: impl Fn(&str, &T, &Value) -> Result<Value, ApiError>,
) -> Result<Value, ApiError> {
    if !value.is_object() && !value.is_null() {
        return Err(ApiError::field(
            if path.is_empty() { "the body" } else { path },
            "expected an object",
        ));
    }
    let path_of = |key: &str| {
        if path.is_empty() {
            key.to_owned()
        } else {
            format!("{path}.{key}")
        }
    };
    let is_known = |key: &str| fields.iter().any(|(name, _)| name.eq_ignore_ascii_case(key));
    if let Some((key, _)) = entries(value).find(|(key, _)| !is_known(key)) {
        return Err(ApiError::field(
            &path_of(&printable(&format!("{key:.80}"))),
            "unknown field",
        ));
    }
    let mut object = Map::new();
    for (name, description) in fields {
        let mut given = entries(value).filter(|(key, _)| name.eq_ignore_ascii_case(key));
        let first = given.next().map_or(&Value::Null, |(_, value)| value);
        if given.next().is_some() {
            return Err(ApiError::field(&path_of(name), "given twice"));
        }
        let normal = normalize(&path_of(name), description, first)?;
        if !normal.is_null() && normal != "" && normal.as_array().is_none_or(|list| !list.is_empty()) {
            object.insert((*name).to_owned(), normal);
        }
    }
    Ok(object.into())
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(object) => object.is_empty(),
    }
}

/// Returns `null` for a zero value, which Docker omits.
pub(crate) fn nonzero(value: impl Into<Value>) -> Value {
    Some(value.into()).filter(|value| !is_zero(value)).into()
}

/// Returns an object with those of `fields` that are not zero, or `null` if there are none.
pub(crate) fn sparse(mut fields: Value) -> Value {
    if let Some(object) = fields.as_object_mut() {
        object.retain(|_, value| !is_zero(value));
    }
    nonzero(fields)
}

// These functions read a normalized value. An absent one gives the zero value.

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn flag(value: &Value) -> bool {
    value.as_bool().unwrap_or_default()
}

pub(crate) fn amount(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

pub(crate) fn count(value: &Value) -> u32 {
    u32::try_from(amount(value)).unwrap_or(u32::MAX)
}

pub(crate) fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

pub(crate) fn texts(value: &Value) -> Vec<String> {
    items(value).map(|item| text(item).to_owned()).collect()
}

pub(crate) fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

pub(crate) fn labels(value: &Value) -> Vec<Label> {
    entries(value)
        .map(|(key, value)| Label {
            key: key.clone(),
            value: text(value).to_owned(),
        })
        .collect()
}
