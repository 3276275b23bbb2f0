//! Parses the query string of a request, and applies its `filters` parameter to objects.

use std::collections::BTreeMap;

use bulkhead_proto::policy::unescape;
use serde_json::Value;

use crate::object::DockerObject;

/// A parsed query string.
#[derive(Debug, Clone, Default)]
pub struct QueryParameters {
    options: BTreeMap<String, String>,
    /// The filter values by key. As in Docker, all `label` values must match, and one value of any other key.
    filters: BTreeMap<String, Vec<String>>,
}

impl QueryParameters {
    /// Parses a query string, given without the leading `?`.
    pub fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
        let options: BTreeMap<String, String> = pairs
            .map(|(key, value)| (url_decode(key), url_decode(value)))
            .collect();
        let requested = options.get("filters").map_or("", String::as_str);
        let requested: BTreeMap<String, Value> = serde_json::from_str(requested).unwrap_or_default();
        let values = |value: Value| match value {
            // The current format: {"name": {"web": true}}
            Value::Object(set) => set.keys().cloned().collect(),
            // The legacy format: {"name": ["web"]}
            Value::Array(list) => list.iter().filter_map(Value::as_str).map(String::from).collect(),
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
    pub fn is_enabled(&self, name: &str) -> bool {
        matches!(self.option(name), "1" | "true" | "True")
    }

    /// Parses an option as fractional seconds since the Unix epoch, and returns milliseconds.
    #[allow(
        clippy::cast_possible_truncation,
        reason = "the cast saturates, and fractions of a millisecond do not matter"
    )]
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
    pub fn matches(&self, object: &DockerObject) -> bool {
        let passes = |(key, values): (&String, &Vec<String>)| {
            let matches = |value: &String| matches_filter(object, key, value);
            if key == "label" {
                values.iter().all(matches)
            } else {
                values.is_empty() || values.iter().any(matches)
            }
        };
        self.filters.iter().all(passes)
    }
}

fn matches_filter(object: &DockerObject, key: &str, value: &str) -> bool {
    // A field that this kind of object does not have counts as an empty string.
    let equals = |field: Option<&str>| field.unwrap_or_default() == value;
    let has_prefix = |field: Option<&str>| field.unwrap_or_default().starts_with(value);
    let (task, network, volume) = (object.as_task(), object.as_network(), object.as_volume());
    match key {
        "id" => object.id().starts_with(value),
        "name" => object.name().starts_with(value),
        "label" => match value.split_once('=') {
            Some((key, expected)) => object.labels().get(key).is_some_and(|actual| actual == expected),
            None => object.labels().contains_key(value),
        },
        "service" => {
            has_prefix(task.map(|task| &*task.service_id)) || equals(task.map(|task| &*task.service_name))
        }
        "node" => has_prefix(task.map(|task| &*task.node_id)),
        "desired-state" => equals(task.map(|task| task.desired_state)),
        "mode" => object.as_service().is_some_and(|service| match value {
            "replicated" | "Replicated" => service.spec.mode.replicated.is_some(),
            "global" | "Global" => service.spec.mode.global.is_some(),
            _ => false,
        }),
        "role" => equals(object.as_node().map(|node| node.spec.role)),
        "membership" => value == "accepted",
        "scope" => equals(
            network
                .map(|network| network.scope)
                .or(volume.map(|volume| volume.scope)),
        ),
        "driver" => equals(
            network
                .map(|network| network.driver)
                .or(volume.map(|volume| volume.driver)),
        ),
        "type" => value == "custom",
        "runtime" => value == "container",
        "reference" => object
            .as_image()
            .is_some_and(|image| image.repo_tags.iter().any(|tag| tag == value)),
        "_up-to-date" => true, // the caller applies this filter, because it needs the list of services
        _ => false,
    }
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
    use super::*;
    use crate::object::find_by_selector;
    use crate::response::{ReplicatedService, SwarmService};

    fn replicated_service(id: &str, name: &str) -> DockerObject {
        let mut service = SwarmService::default();
        service.meta.id = id.into();
        service.spec.name = name.into();
        service.spec.labels.insert("a".into(), "b".into());
        service.spec.mode.replicated = Some(ReplicatedService::default());
        DockerObject::Service(Box::new(service))
    }

    #[test]
    fn docker_api_filters_are_parsed_in_current_and_legacy_format() {
        let web = replicated_service("abcd", "shop_web");
        for (query, expected) in [
            ("", true),
            ("filters=%7B%22name%22%3A%7B%22shop%22%3Atrue%7D%7D", true),
            ("filters={\"name\":[\"other\",\"shop_web\"]}&status=true", true),
            ("filters={\"name\":{\"other\":true}}", false),
            (
                "filters={\"label\":{\"a=b\":true},\"mode\":{\"replicated\":true}}",
                true,
            ),
            ("filters={\"label\":{\"a=c\":true}}", false),
            ("filters={\"label\":[\"a=b\",\"a\"]}", true),
            ("filters={\"label\":[\"a=b\",\"other\"]}", false),
            ("filters={\"id\":{\"ab\":true}}", true),
            ("filters={\"colour\":{\"red\":true}}", false),
        ] {
            assert_eq!(QueryParameters::parse(query).matches(&web), expected, "{query}");
        }
        assert!(QueryParameters::parse("status=true").is_enabled("status"));
    }

    #[test]
    fn docker_api_finds_an_object_by_name_or_unique_id_prefix() {
        let services = [
            replicated_service("abcd", "shop_web"),
            replicated_service("abff", "shop_db"),
        ];
        assert_eq!(find_by_selector(&services, "ab"), None, "the prefix is ambiguous");
        assert_eq!(find_by_selector(&services, "abc"), Some(&services[0]));
        assert_eq!(find_by_selector(&services, "shop_web"), Some(&services[0]));
    }
}
