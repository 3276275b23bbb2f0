//! The tables that define the keys of a stack file. An entry specifies whether its key is supported, how it
//! is read, and which field of the spec it sets. `stack export` and the documentation use the same tables.

use std::path::Path;
use std::rc::Rc;

use serde_json::{Map, Value as Json};

use super::field::Field;
use super::finding::{Findings, Kind};
use super::merge::keyed;
use super::model::{Service, Texts};
use super::variables::Variables;
use super::yaml::{Node, SourceLocation, Value};
use crate::args::field::EnumKeywords;
use crate::error::CliError;

/// The level of support for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeySupport {
    /// The key is fully supported.
    Supported,
    /// The key is parsed and shown but not implemented yet, which a note reports.
    NotImplemented,
    /// The key requests something that the sandbox denies.
    Denied,
    /// The key is ignored with a warning.
    IgnoredWithWarning,
    /// The key is ignored silently, which is harmless.
    Ignored,
    /// The key has no equivalent, and using it is an error.
    Unsupported,
}

/// A name, its optional value, and its location.
pub(super) type Pair = (String, Option<String>, SourceLocation);

/// A function that reads a key's value into a `T`.
type Read<T> = fn(&mut Reader<'_>, &Node, &mut T);

/// A key of a YAML map that is read into a `T`.
///
/// If a method follows the constructor, the compiler needs to be told `T` for the closures:
/// `Key::<Draft>::field(…).note(…)`.
pub(super) struct Key<T: 'static> {
    /// The key's name. Several keys with the same handling are separated by spaces.
    pub(super) names: &'static str,
    pub(super) support: KeySupport,
    /// An explanation, used in findings and in the documentation.
    pub(super) note: &'static str,
    handler: KeyHandler<T>,
    export: Option<fn(&mut T) -> Json>,
}

enum KeyHandler<T: 'static> {
    Unread,
    Custom(Read<T>),
    Field(Field<T>),
    /// An alias for another key of the same map, which the note names. If the file has both, the other key
    /// takes precedence.
    Alias,
}

impl<T> Key<T> {
    const fn new(names: &'static str, how: KeyHandler<T>) -> Self {
        Self {
            names,
            support: KeySupport::Supported,
            note: "",
            handler: how,
            export: None,
        }
    }

    /// Defines a key that maps directly to a field. This is enough for reading, `stack config` and `stack
    /// export`.
    pub(super) const fn field(name: &'static str, field: Field<T>) -> Self {
        Self::new(name, KeyHandler::Field(field))
    }

    /// Defines a key that a custom function reads and shows.
    pub(super) const fn custom(names: &'static str, read: Read<T>) -> Self {
        Self::new(names, KeyHandler::Custom(read))
    }

    /// Defines a key that is not read with the rest of its map: it is read elsewhere or not at all.
    pub(super) const fn unread(names: &'static str) -> Self {
        Self::new(names, KeyHandler::Unread)
    }

    /// Defines an alias. The note must be "as " followed by the path of the target key.
    pub(super) const fn alias(name: &'static str, note: &'static str) -> Self {
        Self::new(name, KeyHandler::Alias).note(note)
    }

    /// Sets the function that `stack export` uses for the key. Null and empty values are omitted.
    pub(super) const fn export(mut self, write: fn(&mut T) -> Json) -> Self {
        self.export = Some(write);
        self
    }

    const fn with(self, fate: KeySupport, note: &'static str) -> Self {
        Self {
            support: fate,
            note,
            ..self
        }
    }

    pub(super) const fn note(self, note: &'static str) -> Self {
        self.with(KeySupport::Supported, note)
    }

    pub(super) const fn not_implemented(self, note: &'static str) -> Self {
        self.with(KeySupport::NotImplemented, note)
    }

    pub(super) const fn denied(self, note: &'static str) -> Self {
        self.with(KeySupport::Denied, note)
    }

    pub(super) const fn ignored_with_warning(self, note: &'static str) -> Self {
        self.with(KeySupport::IgnoredWithWarning, note)
    }

    pub(super) const fn ignored(self, note: &'static str) -> Self {
        self.with(KeySupport::Ignored, note)
    }

    pub(super) const fn unsupported(self, note: &'static str) -> Self {
        self.with(KeySupport::Unsupported, note)
    }
}

/// Exports `of` as a stack file map with these keys.
pub(super) fn exported<T>(keys: &[Key<T>], of: &mut T) -> Json {
    let entry = |key: &Key<T>| match (key.export, &key.handler) {
        (Some(write), _) => (key.names, write(of)),
        (None, KeyHandler::Field(field)) => (key.names, field.export(of)),
        (None, _) => (key.names, Json::Null),
    };
    without_empty(keys.iter().map(entry).collect())
}

/// Removes the null and empty entries from a map.
pub(crate) fn without_empty(mut map: Json) -> Json {
    if let Json::Object(entries) = &mut map {
        entries.retain(|_, value| !is_empty(value) && *value != "");
    }
    map
}

/// Returns whether a value is null, or an empty list or map.
pub(super) fn is_empty(value: &Json) -> bool {
    value.is_null()
        || value.as_array().is_some_and(Vec::is_empty)
        || value.as_object().is_some_and(Map::is_empty)
}

/// The context for reading a stack file. It collects everything that is not part of a spec.
pub(super) struct Reader<'a> {
    pub(super) findings: Findings,
    pub(super) variables: &'a Variables,
    /// The stack file's directory.
    pub(super) directory: &'a Path,
    /// The service being read, apart from its spec: its `stack config` output, notes and errors.
    pub(super) service: Service,
    /// The names that services refer to, each with the kind of finding to report if the file does not define
    /// it.
    pub(super) references: Vec<(Kind, String, SourceLocation)>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(findings: Findings, variables: &'a Variables, directory: &'a Path) -> Self {
        Self {
            findings,
            variables,
            directory,
            service: Service::default(),
            references: Vec::new(),
        }
    }

    /// Reads a map's keys in table order. Of two keys that set the same field, the later one in the table
    /// takes precedence.
    pub(super) fn fields<T>(&mut self, node: &Node, keys: &[Key<T>], into: &mut T) {
        let names = || keys.iter().flat_map(|key| key.names.split(' '));
        if !matches!(node.value, Value::Map(_) | Value::Null) {
            let known: Vec<&str> = names().take(4).collect();
            return self.wrong_type(
                node,
                "a map",
                &format!("expected keys such as {} …", known.join(", ")),
            );
        }
        let mut known = Vec::new();
        for (name, value) in node.entries() {
            let has_name = |key: &Key<T>| key.names.split(' ').any(|candidate| *candidate == **name);
            match keys.iter().position(has_name) {
                Some(at) => known.push((at, &**name, value)),
                None if name.starts_with("x-") => {}
                None => self.unknown(&value.place, name, names()),
            }
        }
        known.sort_by_key(|(at, ..)| *at);
        for (at, name, value) in known {
            let key = &keys[at];
            self.report_support(key, name, &value.place);
            match &key.handler {
                KeyHandler::Unread => {}
                KeyHandler::Custom(read) => read(self, value, into),
                KeyHandler::Field(field) => {
                    let shown = field.read(self, value, into);
                    self.show(&field.display_key(name), shown);
                }
                KeyHandler::Alias => {
                    let path: Vec<&str> = key.note.trim_start_matches("as ").split('.').collect();
                    self.fields(&value.nested_under(&path), keys, into);
                }
            }
        }
    }

    /// Reports a key that will not have the effect that its author expects.
    fn report_support<T>(&mut self, key: &Key<T>, name: &str, place: &SourceLocation) {
        let note = key.note;
        match key.support {
            KeySupport::Supported | KeySupport::Denied | KeySupport::Ignored => {}
            KeySupport::NotImplemented => self.note(format!("'{name}' has no effect: {note}")),
            KeySupport::IgnoredWithWarning => {
                self.add(Kind::Ignored, place, format!("{name} has no effect"), note)
            }
            KeySupport::Unsupported => {
                self.add(Kind::Unsupported, place, format!("{name} is not supported"), note)
            }
        }
    }

    /// Reads a nested section of a service, which `stack config` shows under `name`.
    pub(super) fn part<T>(&mut self, name: &str, node: &Node, keys: &[Key<T>], into: &mut T) {
        let known = match self.service.shown.remove(name) {
            Some(Json::Object(known)) => known,
            _ => Map::new(),
        };
        let whole = std::mem::replace(&mut self.service.shown, known);
        self.fields(node, keys, into);
        let part = std::mem::replace(&mut self.service.shown, whole);
        self.show(name, part);
    }

    /// Reads a map on top of `defaults`, without recording it for `stack config`.
    pub(super) fn item<T>(&mut self, node: &Node, keys: &[Key<T>], mut defaults: T) -> T {
        let whole = std::mem::take(&mut self.service.shown);
        self.fields(node, keys, &mut defaults);
        self.service.shown = whole;
        defaults
    }

    /// Records a value for `stack config`, unless it is null or an empty list or map.
    pub(super) fn show(&mut self, name: &str, value: impl Into<Json>) {
        let value = value.into();
        if !is_empty(&value) {
            self.service.shown.insert(name.to_owned(), value);
        }
    }

    /// Records that the cluster deviates from what the service requests.
    pub(super) fn note(&mut self, note: impl Into<String>) {
        self.service.notes.push(note.into());
    }

    /// Records why the service cannot be deployed although the file is valid.
    pub(super) fn deploy_error(&mut self, why: impl Into<String>) {
        self.service.deploy_errors.push(why.into());
    }

    pub(super) fn refer(&mut self, undefined: Kind, name: &str, place: &SourceLocation) {
        self.references.push((undefined, name.to_owned(), place.clone()));
    }

    /// Adds a finding.
    pub(super) fn add(
        &mut self,
        kind: Kind,
        place: &SourceLocation,
        what: impl Into<String>,
        help: impl Into<String>,
    ) {
        self.findings.add(kind, place, what, help);
    }

    fn unknown(&mut self, place: &SourceLocation, name: &str, known: impl Iterator<Item = &'static str>) {
        let near = known
            .map(|candidate| (strsim::osa_distance(candidate, name), candidate))
            .min();
        let near = near.filter(|(distance, candidate)| *distance <= 1 + candidate.len() / 4);
        let help = match near {
            Some((_, near)) => format!("did you mean {near}?"),
            None => "correct or remove it; custom keys must start with 'x-'".to_owned(),
        };
        let what = format!("unknown key '{name}'");
        self.add(Kind::UnknownKey, place, what, help);
    }

    /// Reports that a value has the wrong type.
    pub(super) fn wrong_type(&mut self, node: &Node, expected: &str, help: &str) {
        let is = match node.value {
            Value::Null => "nothing",
            Value::Text(_) => "a string",
            Value::List(_) => "a list",
            Value::Map(_) => "a map",
        };
        let what = format!("expected {expected}, found {is}");
        self.add(Kind::WrongType, &node.place, what, help);
    }

    pub(super) fn bad_value(
        &mut self,
        place: &SourceLocation,
        what: impl Into<String>,
        help: impl Into<String>,
    ) {
        self.add(Kind::BadValue, place, what, help);
    }

    /// Returns the items of a list. Any other type is reported.
    pub(super) fn items<'n>(&mut self, node: &'n Node, help: &str) -> &'n [Node] {
        if let Value::Text(_) | Value::Map(_) = node.value {
            self.wrong_type(node, "a list", help);
        }
        node.items()
    }

    /// Returns the entries of a map. Any other type is reported.
    pub(super) fn entries<'n>(&mut self, node: &'n Node) -> &'n [(Rc<str>, Node)] {
        if let Value::Text(_) | Value::List(_) = node.value {
            self.wrong_type(node, "a map", "write NAME: with its settings below it");
        }
        node.entries()
    }

    /// Returns a map, converting a list of names to one. Any other type is reported.
    pub(super) fn named(&mut self, node: &Node, help: &str) -> Node {
        if let Value::Text(_) = node.value {
            self.wrong_type(node, "a list", help);
        }
        keyed(node)
    }

    /// Returns a scalar as a string, or `None` if it is null.
    pub(super) fn text(&mut self, node: &Node) -> Option<String> {
        if let Value::List(_) | Value::Map(_) = node.value {
            self.wrong_type(node, "a string", "write one value");
        }
        node.text().map(str::to_owned)
    }

    /// Parses a scalar, and reports a value that `parse` rejects.
    pub(super) fn parse<T>(
        &mut self,
        node: &Node,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let text = self.text(node)?;
        let parsed = parse(text.trim());
        if parsed.is_none() {
            let (what, help) = (format!("'{text}' is not {expected}"), format!("write {expected}"));
            self.bad_value(&node.place, what, help);
        }
        parsed
    }

    /// Parses a quantity such as a size or a duration.
    pub(super) fn quantity(&mut self, node: &Node, read: fn(&str) -> Result<u64, CliError>) -> Option<u64> {
        let text = self.text(node)?;
        let wrong = |refusal: CliError| self.bad_value(&node.place, refusal.reason(), refusal.help());
        read(text.trim()).map_err(wrong).ok()
    }

    pub(super) fn number(&mut self, node: &Node) -> Option<u32> {
        self.parse(node, "a whole number", |text| text.parse().ok())
    }

    pub(super) fn boolean(&mut self, node: &Node) -> Option<bool> {
        self.parse(node, "true or false", |text| match text {
            "true" | "yes" | "on" | "1" => Some(true),
            "false" | "no" | "off" | "0" => Some(false),
            _ => None,
        })
    }

    /// Parses one of the given keywords.
    pub(super) fn word(&mut self, node: &Node, words: &[&'static str]) -> Option<&'static str> {
        let due = format!("one of {}", words.join(", "));
        self.parse(node, &due, |text| {
            words.iter().find(|word| **word == text).copied()
        })
    }

    /// Parses a keyword of a protobuf enum into its number.
    pub(super) fn one_of(&mut self, node: &Node, words: EnumKeywords) -> Option<i32> {
        self.parse(node, &words.expected(), |text| words.number(text).ok())
    }

    /// Returns a list of strings with their locations. A single string counts as a list.
    pub(super) fn texts(&mut self, node: &Node) -> Vec<(SourceLocation, String)> {
        if let Value::Map(_) = node.value {
            self.wrong_type(node, "a list", "write each item on a line that begins with '- '");
            return Vec::new();
        }
        let one = |item: &Node| Some((item.place.clone(), self.text(item)?));
        node.one_or_more().iter().filter_map(one).collect()
    }

    /// Returns a list of strings without their locations.
    pub(super) fn plain_texts(&mut self, node: &Node) -> Vec<String> {
        self.texts(node).into_iter().map(|(_, text)| text).collect()
    }

    /// Parses a command line: a list, or a string that is split as a shell would split it.
    pub(super) fn command(&mut self, node: &Node) -> Option<Vec<String>> {
        if matches!(node.value, Value::List(_)) {
            return Some(self.plain_texts(node));
        }
        let text = self.text(node)?;
        let words = shlex::split(&text);
        if words.is_none() {
            let help = "close the quote, or write a list: [\"program\", \"argument\"]";
            self.bad_value(&node.place, "a quote in the command is never closed", help);
        }
        words
    }

    /// Parses key-value pairs: a map, or a list of `NAME=value`. A missing value is `None`.
    pub(super) fn pairs(&mut self, node: &Node) -> Vec<Pair> {
        if let Value::Text(_) = node.value {
            self.wrong_type(node, "a map", "write NAME: value, each on a line of its own");
            return Vec::new();
        }
        for item in node.items().iter().filter(|entry| entry.text().is_none()) {
            self.wrong_type(item, "a string", "write NAME=value");
        }
        let one = |(name, node): &(Rc<str>, Node)| (name.to_string(), self.text(node), node.place.clone());
        keyed(node).entries().iter().map(one).collect()
    }

    /// Like [`Reader::pairs`], but a missing value is an empty string.
    pub(super) fn plain_pairs(&mut self, node: &Node) -> Texts {
        let plain = |(name, value, _): Pair| (name, value.unwrap_or_default());
        self.pairs(node).into_iter().map(plain).collect()
    }
}
