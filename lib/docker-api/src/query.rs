//! Parses the query string of a request. Each endpoint lists the parameters and filters that it applies, and rejects all others.

use std::collections::BTreeMap;

use bulkhead_proto::policy::unescape;
use serde_json::Value;

use crate::error::ApiError;

/// Maximum number of values of one filter.
const MAX_FILTER_VALUES: usize = 1_024;

/// A parsed query string.
#[derive(Debug, Clone, Default)]
pub struct QueryParameters {
    options: BTreeMap<String, String>,
    pub(crate) filters: BTreeMap<String, Vec<String>>,
}

impl QueryParameters {
    /// Parses a query string, given without the leading `?`.
    pub fn parse(text: &str) -> Result<Self, ApiError> {
        let mut query = Self::default();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            if query.options.insert(url_decode(key), url_decode(value)).is_some() {
                return Err(ApiError::parameter(key, "given twice"));
            }
        }
        if !query.option("filters").is_empty() {
            let expected =
                format!("expected a JSON object with at most {MAX_FILTER_VALUES} strings for each filter");
            query.filters = parse_filters(query.option("filters"))
                .ok_or_else(|| ApiError::parameter("filters", expected))?;
        }
        Ok(query)
    }

    /// Fails if the query has a parameter other than `names`.
    pub fn allow(&self, names: &[&str]) -> Result<(), ApiError> {
        match self.options.keys().find(|key| !names.contains(&key.as_str())) {
            Some(key) => Err(ApiError::parameter(key, "not supported by this endpoint")),
            None => Ok(()),
        }
    }

    /// Fails if the query has a filter other than `names`.
    pub fn allow_filters(&self, names: &[&str]) -> Result<(), ApiError> {
        match self.filters.keys().find(|key| !names.contains(&key.as_str())) {
            Some(key) => Err(ApiError::filter(
                key,
                format!("the filters are {}", names.join(", ")),
            )),
            None => Ok(()),
        }
    }

    /// Fails if a boolean option is true. Clients send some options even if they are false.
    pub fn require_disabled(&self, name: &str) -> Result<(), ApiError> {
        if self.is_enabled(name) {
            Err(ApiError::parameter(name, "not supported"))
        } else {
            Ok(())
        }
    }

    /// Returns the value of an option, or an empty string if it is absent.
    pub fn option(&self, name: &str) -> &str {
        self.options.get(name).map_or("", String::as_str)
    }

    /// Returns the value of an option, which must be absent or one of `words`.
    pub fn word(&self, name: &str, words: &[&str]) -> Result<&str, ApiError> {
        let value = Some(self.option(name)).filter(|value| value.is_empty() || words.contains(value));
        value.ok_or_else(|| ApiError::parameter(name, format!("expected {}", words.join(" or "))))
    }

    /// Returns the value of an option that must be a number.
    pub fn number(&self, name: &str) -> Result<u64, ApiError> {
        self.option(name)
            .parse()
            .map_err(|_| ApiError::parameter(name, "expected a whole number"))
    }

    /// Returns whether a boolean option is true, by Docker's rule.
    pub fn is_enabled(&self, name: &str) -> bool {
        !matches!(
            self.option(name).trim().to_ascii_lowercase().as_str(),
            "" | "0" | "no" | "false" | "none"
        )
    }

    /// Parses an option as fractional seconds since the Unix epoch, and returns milliseconds.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "the cast saturates, and fractions of a millisecond do not matter"
    )]
    pub fn time_ms(&self, name: &str) -> Result<Option<i64>, ApiError> {
        match self.option(name).parse::<f64>() {
            Ok(seconds) if seconds >= 0.0 => Ok(Some((seconds * 1_000.0) as i64)),
            _ if self.option(name).is_empty() => Ok(None),
            _ => Err(ApiError::parameter(name, "expected seconds since the Unix epoch")),
        }
    }

    /// Returns the values of a filter.
    pub fn filter(&self, key: &str) -> &[String] {
        self.filters.get(key).map_or(&[], Vec::as_slice)
    }
}

fn parse_filters(json: &str) -> Option<BTreeMap<String, Vec<String>>> {
    let filters: BTreeMap<String, Value> = serde_json::from_str(json).ok()?;
    let parse = |(key, values): (String, Value)| {
        let values: Vec<String> = match values {
            // The current format: {"name": {"web": true}}
            Value::Object(set) if set.values().all(Value::is_boolean) => set.keys().cloned().collect(),
            // The legacy format: {"name": ["web"]}
            list => serde_json::from_value(list).ok()?,
        };
        (values.len() <= MAX_FILTER_VALUES).then_some((key, values))
    };
    filters.into_iter().map(parse).collect()
}

/// Decodes percent escapes and `+` in a URL component.
pub fn url_decode(text: &str) -> String {
    let text = text.replace('+', " ");
    match unescape(&text) {
        Some(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        None => text,
    }
}
