//! The query string of a request: Docker's `filters`, and plain options.

use std::collections::BTreeMap;

use bulkhead_proto::policy::unescape;
use serde_json::Value;

/// A parsed query string.
#[derive(Debug, Clone, Default)]
pub struct Query {
    options: BTreeMap<String, String>,
    /// The filter values by key. For each key, at least one value must match.
    filters: BTreeMap<String, Vec<String>>,
}

impl Query {
    /// Parses a query string, given without the leading `?`.
    pub fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
        let options: BTreeMap<String, String> = pairs
            .map(|(key, value)| (url_decode(key), url_decode(value)))
            .collect();
        let requested = options.get("filters").map_or("", String::as_str);
        let requested: BTreeMap<String, Value> = serde_json::from_str(requested).unwrap_or_default();
        let values = |value: Value| match value {
            Value::Object(all) => all.keys().cloned().collect(), // {"name": {"web": true}}
            Value::Array(all) => all.iter().filter_map(Value::as_str).map(String::from).collect(),
            _ => Vec::new(),
        };
        let filters = requested
            .into_iter()
            .map(|(key, value)| (key, values(value)))
            .collect();
        Self { options, filters }
    }

    /// Returns the value of an option, or an empty string if it is absent.
    pub fn option(&self, name: &str) -> &str {
        self.options.get(name).map_or("", String::as_str)
    }

    /// Returns whether a boolean option is set to true.
    pub fn is_on(&self, name: &str) -> bool {
        matches!(self.option(name), "1" | "true" | "True")
    }

    /// Parses an option as fractional seconds since the Unix epoch, and returns milliseconds.
    #[allow(clippy::cast_possible_truncation, reason = "a time")]
    pub fn time_ms(&self, name: &str) -> Option<i64> {
        Some((self.option(name).parse::<f64>().ok()? * 1_000.0) as i64)
    }

    /// Returns whether the query contains this filter.
    pub fn has_filter(&self, filter: &str) -> bool {
        self.filters.contains_key(filter)
    }

    /// Returns the values of a filter.
    pub fn filter(&self, key: &str) -> &[String] {
        self.filters.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns whether `object` matches all filters. An unknown or inapplicable filter matches nothing, so
    /// that no object is listed by mistake.
    pub fn matches(&self, object: &Value) -> bool {
        let holds = |(key, values): (&String, &Vec<String>)| {
            values.is_empty() || values.iter().any(|value| matches_filter(object, key, value))
        };
        self.filters.iter().all(holds)
    }
}

fn matches_filter(object: &Value, key: &str, value: &str) -> bool {
    let starts = |key: &str| object[key].as_str().unwrap_or_default().starts_with(value);
    let is = |found: &Value| found.as_str().unwrap_or_default() == value;
    match key {
        "id" => id(object).starts_with(value),
        "name" => name(object).starts_with(value),
        "label" => {
            let mut parts = value.splitn(2, '=');
            let key = parts.next().unwrap_or_default();
            let found = object["Spec"]["Labels"][key]
                .as_str()
                .or(object["Labels"][key].as_str());
            found.is_some_and(|found| parts.all(|wanted| wanted == found))
        }
        "service" => starts("ServiceID") || is(&object["ServiceName"]),
        "node" => starts("NodeID"),
        "desired-state" => is(&object["DesiredState"]),
        "mode" => object["Spec"]["Mode"].get(capitalize(value)).is_some(),
        "role" => is(&object["Spec"]["Role"]),
        "membership" => value == "accepted",
        "scope" => is(&object["Scope"]),
        "driver" => is(&object["Driver"]),
        "type" => value == "custom",
        "runtime" => value == "container",
        "reference" => object["RepoTags"]
            .as_array()
            .is_some_and(|tags| tags.iter().any(is)),
        "_up-to-date" => true, // already applied by the caller
        _ => false,
    }
}

fn capitalize(word: &str) -> String {
    let mut letters = word.chars();
    let first = letters.next().into_iter().flat_map(char::to_uppercase);
    first.chain(letters).collect()
}

fn id(object: &Value) -> &str {
    let id = object.get("ID").or(object.get("Id"));
    id.and_then(Value::as_str).unwrap_or_default()
}

fn name(object: &Value) -> &str {
    let names = ["/Spec/Name", "/Description/Hostname", "/Name"];
    let name = names.iter().find_map(|at| object.pointer(at)?.as_str());
    name.unwrap_or_default()
}

/// Finds an object by id, name or unique id prefix.
pub fn find_by_selector(all: Vec<Value>, selector: &str) -> Option<Value> {
    let selector = url_decode(selector);
    let is_exact = |object: &Value| id(object) == selector || name(object) == selector;
    let exact = all.iter().position(is_exact);
    let mut near = (0..all.len()).filter(|at| id(&all[*at]).starts_with(&selector));
    let at = exact.or_else(|| near.next().filter(|_| near.next().is_none()))?;
    all.into_iter().nth(at)
}

/// Decodes percent escapes and `+` in a URL component.
pub fn url_decode(text: &str) -> String {
    let text = text.replace('+', " ");
    match unescape(&text) {
        Some(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn filters_parse_in_current_and_legacy_format() {
        let web = json!({ "ID": "abcd", "Spec": { "Name": "shop_web", "Labels": { "a": "b" }, "Mode": { "Replicated": {} } } });
        for (query, wanted) in [
            ("", true),
            ("filters=%7B%22name%22%3A%7B%22shop%22%3Atrue%7D%7D", true),
            ("filters={\"name\":[\"other\",\"shop_web\"]}&status=true", true),
            ("filters={\"name\":{\"other\":true}}", false),
            (
                "filters={\"label\":{\"a=b\":true},\"mode\":{\"replicated\":true}}",
                true,
            ),
            ("filters={\"label\":{\"a=c\":true}}", false),
            ("filters={\"id\":{\"ab\":true}}", true),
            ("filters={\"colour\":{\"red\":true}}", false),
        ] {
            assert_eq!(Query::parse(query).matches(&web), wanted, "{query}");
        }
        assert!(Query::parse("status=true").is_on("status"));
        let all = vec![web, json!({ "ID": "abff" })];
        assert_eq!(
            find_by_selector(all.clone(), "ab"),
            None,
            "the prefix is ambiguous"
        );
        assert!(
            find_by_selector(all.clone(), "abc").is_some() && find_by_selector(all, "shop_web").is_some()
        );
    }
}
