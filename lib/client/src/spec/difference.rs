//! Describes the differences between two specs as readable lines.

use bulkhead_proto::wire::ServiceSpec;
use serde_json::Value;

use crate::spec::spec_json;

/// Returns a line for each field that differs. Environment variables are listed without their values, which
/// may be sensitive.
pub fn between(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let mut lines = Vec::new();
    walk("", &spec_json(old), &spec_json(new), &mut lines);
    lines
}

fn walk(path: &str, old: &Value, new: &Value, lines: &mut Vec<String>) {
    // Unwrap `{value, default}` pairs: only the value is compared.
    let [old, new] = [old, new].map(|field| field.get("default").and(field.get("value")).unwrap_or(field));
    match (old, new) {
        _ if old == new => {}
        (Value::Array(old), Value::Array(new)) if path == "environment" => variables(old, new, lines),
        (Value::Array(old), Value::Array(new)) => {
            let before = lines.len();
            for (one, other, sign) in [(old, new, '-'), (new, old, '+')] {
                let only = one.iter().filter(|item| !other.contains(item));
                lines.extend(only.map(|item| format!("{path}: {sign} {}", format_value(item))));
            }
            if lines.len() == before {
                lines.push(format!("{path}: reordered"));
            }
        }
        (Value::Object(before), Value::Object(after)) => {
            let gone = before.keys().filter(|key| !after.contains_key(*key));
            for key in gone.chain(after.keys()) {
                let path = match path {
                    "" => key.clone(),
                    path => format!("{path}.{key}"),
                };
                walk(&path, &old[key], &new[key], lines);
            }
        }
        _ => lines.push(format!("{path}: {} → {}", format_value(old), format_value(new))),
    }
}

fn variables(old: &[Value], new: &[Value], lines: &mut Vec<String>) {
    let split = |entry: &Value| {
        let text = entry.as_str().unwrap_or_default();
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        (name.to_owned(), value.to_owned())
    };
    let [old, new] = [old, new].map(|entries| {
        entries
            .iter()
            .map(split)
            .collect::<std::collections::BTreeMap<_, _>>()
    });
    let gone = old.keys().filter(|name| !new.contains_key(*name));
    lines.extend(gone.map(|name| format!("environment: - {name}")));
    for (name, value) in &new {
        match old.get(name) {
            None => lines.push(format!("environment: + {name}")),
            Some(known) if known != value => lines.push(format!("environment: {name} has another value")),
            Some(_) => {}
        }
    }
}

fn format_value(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Resources, TmpfsMount};

    use super::*;

    #[test]
    fn service_diff_lists_changed_fields_but_hides_environment_variable_values() {
        let old = ServiceSpec {
            name: "web".into(),
            image_name: "web:1".into(),
            environment: vec!["A=1".into(), "B=secret".into(), "C=3".into()],
            ..ServiceSpec::default()
        };
        let new = ServiceSpec {
            image_name: "web:2".into(),
            environment: vec!["B=other".into(), "C=3".into(), "D=4".into()],
            limit: Some(Resources {
                cpu_millis: 500,
                ..Resources::default()
            }),
            tmpfs: vec![TmpfsMount {
                path: "/x".into(),
                size_bytes: 1,
                ..Default::default()
            }],
            ..old.clone()
        };
        let mut lines = between(&old, &new);
        lines.sort_unstable();
        let expected = [
            "environment: + D",
            "environment: - A",
            "environment: B has another value",
            "image: web:1 → web:2",
            "limit.cpu_millis: 0 → 500",
            "tmpfs: + {\"path\":\"/x\",\"size_bytes\":1}",
        ];
        assert_eq!(lines, expected);
        assert_eq!(between(&new, &new), [""; 0]);
    }
}
