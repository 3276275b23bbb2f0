//! Lists the settings of a service definition for the person who signs it.

use bulkhead_proto::wire::ServiceSpec;
use bulkhead_trust::ServiceDefinition;
use serde_json::Value;

use crate::spec::spec_json;

/// Whether the signing prompt shows the values of environment variables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VariableValues {
    /// Show only the names. This is for the user's own definition, whose prompt may end up in a pipeline's log.
    Hidden,
    /// Show the values too. This is for a definition from a manager or another user, because a value can run code.
    Shown,
}

/// Returns one line for each setting of `definition` that differs from its default.
pub(super) fn describe(definition: &ServiceDefinition, values: VariableValues) -> Vec<String> {
    let mut spec = definition.spec().clone();
    // The definition's path already has the name and the stack.
    spec.name.clear();
    spec.stack.clear();
    if values == VariableValues::Hidden {
        for variable in &mut spec.environment {
            variable.truncate(variable.find('=').unwrap_or(variable.len()));
        }
    }
    let mut lines = Vec::new();
    let defaults = spec_json(&ServiceSpec::default());
    add_lines("", &spec_json(&spec), &defaults, &mut lines);
    let content = definition.content();
    lines.extend(content.files.map(|digest| format!("uploaded files: {digest}")));
    for (config, digest) in spec.configs.iter().zip(&content.configs) {
        let kind = if config.template { "template" } else { "config" };
        lines.push(format!("{kind} {}: {digest}", config.name));
    }
    lines
}

fn add_lines(path: &str, value: &Value, default: &Value, lines: &mut Vec<String>) {
    // Of a `{value, default}` pair, only the value is a setting.
    let [value, default] =
        [value, default].map(|field| field.get("default").and(field.get("value")).unwrap_or(field));
    match value {
        _ if value == default => {}
        Value::Object(fields) => {
            for (key, field) in fields {
                let path = match path {
                    "" => key.clone(),
                    path => format!("{path}.{key}"),
                };
                add_lines(&path, field, &default[key], lines);
            }
        }
        Value::String(text) => lines.push(format!("{path}: {text}")),
        _ => lines.push(format!("{path}: {value}")),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_trust::ContentDigests;

    use super::*;

    #[test]
    fn signing_prompt_lists_the_signed_settings_and_can_hide_variable_values() {
        let spec = ServiceSpec {
            name: "web".into(),
            image_name: "web:1".into(),
            command: vec!["sh".into(), "-c".into(), "a b".into()],
            environment: vec!["BASH_ENV=$(id)".into()],
            working_dir: "/srv".into(),
            allow_exec: true,
            replicas: 3,
            ..ServiceSpec::default()
        };
        let definition = ServiceDefinition::new(&spec, ContentDigests::default(), [0; 16]);
        for (values, environment) in [
            (VariableValues::Shown, r#"environment: ["BASH_ENV=$(id)"]"#),
            (VariableValues::Hidden, r#"environment: ["BASH_ENV"]"#),
        ] {
            let mut lines = describe(&definition, values);
            lines.sort_unstable();
            let expected = [
                "allow_exec: true",
                r#"command: ["sh","-c","a b"]"#,
                environment,
                "image: web:1",
                "process.working_dir: /srv",
            ];
            assert_eq!(lines, expected);
        }
    }
}
