//! Reads a service's environment variables, including `env_file`, and warns about those that look like
//! passwords.

use std::collections::BTreeMap;

use serde_json::json;

use crate::finding::StackFileFindingKind;
use crate::location::SourceLocation;
use crate::schema::builder::ServiceBuilder;
use crate::schema::field::ComposeSchemaField::{Bool, Text};
use crate::schema::key::SchemaKey;
use crate::schema::reader::{KeyValueEntry, StackFileReader};
use crate::syntax::variables::{self, InterpolationVariables};
use crate::syntax::yaml::{VALUE_OVERHEAD_BYTES, YamlNode, YamlValue};

/// An `env_file` entry.
#[derive(Debug)]
struct EnvFile {
    path: String,
    required: bool,
    raw: bool,
}

impl EnvFile {
    fn at(path: String) -> Self {
        Self {
            path,
            required: true,
            raw: false,
        }
    }
}

const FILE: &[SchemaKey<EnvFile>] = &[
    SchemaKey::field("path", Text(|object| &mut object.path)),
    SchemaKey::field("required", Bool(|object| &mut object.required)),
    SchemaKey::custom("format", |reader, node, to| {
        to.raw = reader.word(node, &["raw"]).is_some()
    }),
];

/// Reads the file that is referenced at `location`. Errors and warnings about the file's content point to
/// that file, not to `location`. `known` holds the variables that the file can use, and receives its own.
fn read(
    reader: &mut StackFileReader<'_>,
    location: &SourceLocation,
    file: &EnvFile,
    known: &mut InterpolationVariables,
) -> Vec<KeyValueEntry> {
    if reader.is_too_large() {
        return Vec::new();
    }
    let whole = SourceLocation::of_file(file.path.clone());
    let outside = &location.source.variables;
    let path = location.source.directory.join(&file.path);
    let text = reader.file_access.read_text(&path);
    let text_bytes = text.as_ref().map_or(0, String::len);
    let entries = match text {
        Ok(text) if file.raw => variables::read_raw(&text),
        Ok(text) => variables::read_file(&text, outside, known, &whole, &mut reader.findings),
        Err(error) if file.path.is_empty() || !(file.required || error.is_denial()) => Vec::new(),
        Err(error) => {
            error.report(&file.path, location, &mut reader.findings);
            Vec::new()
        }
    };
    // A name without a value takes the shell's, and is omitted if the shell has none.
    let pair = |(line, name, value): variables::Entry| {
        let value = value.or_else(|| outside.get(&name).map(str::to_owned))?;
        let location = whole.at(&name, line);
        Some((name, Some(value), location))
    };
    let entries: Vec<KeyValueEntry> = entries.into_iter().filter_map(pair).collect();
    let size = |(_, value, _): &KeyValueEntry| VALUE_OVERHEAD_BYTES + value.as_ref().map_or(0, String::len);
    let counted = reader.count_expansion(location, || text_bytes + entries.iter().map(size).sum::<usize>());
    counted.map(|()| entries).unwrap_or_default()
}

/// Returns a copy of the variables that the files in `node` can use, or `None` if the stack is too large.
fn known_variables(reader: &mut StackFileReader<'_>, node: &YamlNode) -> Option<InterpolationVariables> {
    let variables = &node.location.source.variables;
    reader.count_expansion(&node.location, || variables.defined_bytes())?;
    Some(InterpolationVariables::clone(variables))
}

/// Reads a service's `env_file` key. Variables in the service's `environment` key override the variables from
/// these files.
pub(crate) fn env_file(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let mut all = Vec::new();
    let Some(mut known) = known_variables(reader, node) else {
        return;
    };
    for item in node.one_or_more() {
        let file = match &item.value {
            YamlValue::Map(_) => reader.item(item, FILE, EnvFile::at(String::new())),
            _ => EnvFile::at(reader.text(item).unwrap_or_default()),
        };
        all.extend(read(reader, &item.location, &file, &mut known));
    }
    to.environment.splice(..0, all);
}

/// Reads a service's `label_file`.
pub(crate) fn label_file(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let Some(mut known) = known_variables(reader, node) else {
        return;
    };
    for (location, path) in reader.texts(node) {
        for (name, value, _) in read(reader, &location, &EnvFile::at(path), &mut known) {
            to.labels.insert(name, value.unwrap_or_default());
        }
    }
    reader.show("labels", json!(to.labels));
}

/// Resolves a service's environment variables and returns them as `NAME=value`. Also records them for `stack
/// config`, and warns about those that look like passwords.
pub(crate) fn finish(
    reader: &mut StackFileReader<'_>,
    written: Vec<KeyValueEntry>,
    service: &str,
) -> Vec<String> {
    let last = written
        .into_iter()
        .map(|(name, value, location)| (name, (value, location)));
    let mut all = BTreeMap::new();
    for (name, (value, location)) in last.collect::<BTreeMap<_, _>>() {
        // A variable without a value takes the shell's, and is omitted if the shell has none.
        let Some(value) = value.or_else(|| location.source.variables.get(&name).map(str::to_owned)) else {
            continue;
        };
        if is_password(&name, &value) {
            warn_about_password(reader, &location, &name, service);
        }
        all.insert(name, value);
    }
    reader.show("environment", json!(all));
    all.iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect()
}

fn warn_about_password(
    reader: &mut StackFileReader<'_>,
    location: &SourceLocation,
    name: &str,
    service: &str,
) {
    let secret = format!("{service}-{}", name.to_lowercase().replace('_', "-"));
    let what = format!("{name} looks like a password, and anyone who can inspect the service can read it");
    let help = format!(
        "printf %s VALUE | bulkhead secret create {secret} -   then write   secrets: [{secret}]   and   {name}_FILE: /run/secrets/{secret}   \
         if the application supports that"
    );
    reader.add(StackFileFindingKind::PasswordInEnvironment, location, what, help);
}

/// Returns whether a variable's name suggests a password, or its value is a URL that contains one.
fn is_password(name: &str, value: &str) -> bool {
    const ENDS: &[&str] = &["PASS", "PASSWORD", "PASSWD", "SECRET", "TOKEN"];
    const KEYS: &[&str] = &["API", "AUTH", "ACCESS", "SECRET", "ENCRYPTION", "PRIVATE"];
    let name = name.to_uppercase();
    let key = name.strip_suffix("_KEY").or(name.strip_suffix("KEY"));
    let named = ENDS.iter().any(|end| name.ends_with(end))
        || key.is_some_and(|key| KEYS.iter().any(|end| key.ends_with(end)));
    let is_trivial = ["", "0", "1", "true", "false", "yes", "no"].contains(&&*value.to_lowercase());
    let in_address = value.split("//").skip(1).any(|rest| {
        let authority = rest.split(['/', '?', '#', ' ']).next().unwrap_or_default();
        let user = authority.rsplit_once('@').map(|(user, _)| user);
        user.and_then(|userinfo| userinfo.split_once(':'))
            .is_some_and(|(_, password)| !password.is_empty())
    });
    (named && !is_trivial) || in_address
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_in_environment_variables_are_detected_by_variable_name_or_url_syntax() {
        for (name, value, is) in [
            ("DB_PASSWORD", "x", true),
            ("db_pass", "x", true),
            ("WEBPASSWORD", "x", true),
            ("TS_AUTHKEY", "x", true),
            ("API_KEY", "x", true),
            ("MONKEY", "x", false),
            ("DB_PASSWORD", "", false),
            ("RANDOM_ROOT_PASSWORD", "yes", false),
            ("DB_PASSWORD_FILE", "/run/secrets/x", false),
            ("URL", "postgres://u:p@db/x", true),
            ("URL", "postgres://u@db/x", false),
            ("URL", "http://db:80/a:b@c", false),
            ("URL", "amqp://broker:5672//", false),
        ] {
            assert_eq!(is_password(name, value), is, "{name}={value}");
        }
    }
}
