//! Reads the environment variables of a service, also from files, and warns of those that look like passwords.

use std::collections::BTreeMap;

use bulkhead_proto::template::NAMES;
use serde_json::json;

use super::field::Field::{Text, Truth};
use super::finding::Kind;
use super::key::{Key, Pair, Reader};
use super::service::Draft;
use super::variables;
use super::yaml::{Node, Place, Source, Value};

/// A file of variables.
#[derive(Debug)]
struct File {
    path: String,
    required: bool,
    raw: bool,
}

impl File {
    fn at(path: String) -> Self {
        Self {
            path,
            required: true,
            raw: false,
        }
    }
}

const FILE: &[Key<File>] = &[
    Key::field("path", Text(|it| &mut it.path)),
    Key::field("required", Truth(|it| &mut it.required)),
    Key::custom("format", |it, node, to| {
        to.raw = it.word(node, &["raw"]).is_some()
    }),
];

/// Reads a file that this place names; its own findings are of that file.
fn read(it: &mut Reader<'_>, place: &Place, file: &File) -> Vec<Pair> {
    let whole = Place::of(&Source::of(file.path.clone(), it.folder));
    let entries = match super::read_text(&place.source.folder.join(&file.path)) {
        Ok(text) if file.raw => variables::read_raw(&text),
        Ok(text) => variables::read_file(&text, it.variables, &whole, &mut it.findings),
        Err(_) if !file.required || file.path.is_empty() => Vec::new(),
        Err(why) => {
            let help = "correct the path, which is relative to this file's folder";
            it.add(Kind::Unreadable, place, format!("{}: {why}", file.path), help);
            Vec::new()
        }
    };
    let pair = |(line, name, value): variables::Entry| (name.clone(), value, whole.at(&name, line));
    entries.into_iter().map(pair).collect()
}

/// `env_file` of a service. Its variables go before those of `environment`, which replace them.
pub(super) fn env_file(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    let mut all = Vec::new();
    for item in node.one_or_more() {
        let file = match &item.value {
            Value::Map(_) => it.item(item, FILE, File::at(String::new())),
            _ => File::at(it.text(item).unwrap_or_default()),
        };
        all.extend(read(it, &item.place, &file));
    }
    all.retain(|(name, value, _)| value.is_some() || it.variables.get(name).is_some());
    to.environment.splice(..0, all);
}

/// `label_file` of a service.
pub(super) fn label_file(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    for (place, path) in it.texts(node) {
        for (name, value, _) in read(it, &place, &File::at(path)) {
            to.labels.insert(name, value.unwrap_or_default());
        }
    }
    it.show("labels", json!(to.labels));
}

/// Shows the variables of a service, warns of what is odd in them, and returns them as a spec has them.
pub(super) fn finish(it: &mut Reader<'_>, written: Vec<Pair>, service: &str) -> Vec<String> {
    let last = written
        .into_iter()
        .map(|(name, value, place)| (name, (value, place)));
    let mut all = BTreeMap::new();
    for (name, (value, place)) in last.collect::<BTreeMap<_, _>>() {
        // A variable without a value has the shell's, and is left out if the shell has none.
        let Some(value) = value.or_else(|| it.variables.get(&name).map(str::to_owned)) else {
            continue;
        };
        if is_password(&name, &value) {
            warn_of_password(it, &place, &name, service);
        }
        let left = NAMES
            .iter()
            .fold(value.clone(), |left, known| left.replace(known, ""));
        if left.contains("{{.") {
            let what = format!("{name} is not filled in: the program sees the braces");
            it.add(
                Kind::Ignored,
                &place,
                what,
                format!("there are {}", NAMES.join(" ")),
            );
        }
        all.insert(name, value);
    }
    it.show("environment", json!(all));
    all.iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect()
}

fn warn_of_password(it: &mut Reader<'_>, place: &Place, name: &str, service: &str) {
    let secret = format!("{service}-{}", name.to_lowercase().replace('_', "-"));
    let what = format!("{name} looks like a password, and everybody who may inspect the service can read it");
    let help = format!(
        "printf %s VALUE | bulkhead secret create {secret} -   then write   secrets: [{secret}]   and   {name}_FILE: /run/secrets/{secret}   \
         if the program reads that"
    );
    it.add(Kind::PasswordInEnvironment, place, what, help);
}

/// Whether a variable's name says that it is a password, or its value has one in an address.
fn is_password(name: &str, value: &str) -> bool {
    const ENDS: &[&str] = &["PASS", "PASSWORD", "PASSWD", "SECRET", "TOKEN"];
    const KEYS: &[&str] = &["API", "AUTH", "ACCESS", "SECRET", "ENCRYPTION", "PRIVATE"];
    let name = name.to_uppercase();
    let key = name.strip_suffix("_KEY").or(name.strip_suffix("KEY"));
    let named = ENDS.iter().any(|end| name.ends_with(end))
        || key.is_some_and(|key| KEYS.iter().any(|end| key.ends_with(end)));
    let says_nothing = ["", "0", "1", "true", "false", "yes", "no"].contains(&&*value.to_lowercase());
    let in_address = value.split("//").skip(1).any(|rest| {
        let authority = rest.split(['/', '?', '#', ' ']).next().unwrap_or_default();
        let user = authority.rsplit_once('@').map(|(user, _)| user);
        user.and_then(|it| it.split_once(':'))
            .is_some_and(|(_, password)| !password.is_empty())
    });
    (named && !says_nothing) || in_address
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_known_by_their_names_or_addresses() {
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
