//! Reads typed values from YAML nodes, and reports each invalid value as a finding.

use std::path::Path;
use std::rc::Rc;

use serde_json::Value as Json;

use crate::error::ComposeError;
use crate::file_access::LocalFileAccess;
use crate::finding::{StackFileFindingKind, StackFileFindings};
use crate::json::is_empty;
use crate::local_mount::LocalMount;
use crate::location::SourceLocation;
use crate::model::{ServiceDefinition, StringMap};
use crate::syntax::merge::keyed;
use crate::syntax::yaml::{YamlNode, YamlValue};
use crate::value::keyword::KeywordToEnumMap;

/// Maximum amount of data that the loader reads and merges for one stack, counting each repetition.
const MAX_EXPANDED_STACK_BYTES: usize = 64 << 20;

/// A `NAME=value` entry of a stack file: the name, the optional value, and the source location.
pub(crate) type KeyValueEntry = (String, Option<String>, SourceLocation);

/// The state that is shared while a stack file is read. It collects errors and warnings, references to
/// resources and the output of `stack config`.
pub(crate) struct StackFileReader<'a> {
    pub(crate) findings: StackFileFindings,
    /// The stack file's directory.
    pub(crate) directory: &'a Path,
    pub(crate) file_access: &'a LocalFileAccess,
    /// The data collected for the current service in addition to its spec: `stack config` output, notes and
    /// errors.
    pub(crate) service: ServiceDefinition,
    /// The resource names that services refer to. Each name comes with the kind of error to report if the
    /// stack file does not define that resource.
    pub(crate) references: Vec<(StackFileFindingKind, String, SourceLocation)>,
    /// The mounts of local paths, each with the name of its service. They are resolved after the last service.
    pub(crate) local_mounts: Vec<(String, LocalMount)>,
    /// The amount that counts toward [`MAX_EXPANDED_STACK_BYTES`].
    expanded_bytes: usize,
}

impl<'a> StackFileReader<'a> {
    pub(crate) fn new(
        findings: StackFileFindings,
        directory: &'a Path,
        file_access: &'a LocalFileAccess,
    ) -> Self {
        Self {
            findings,
            directory,
            file_access,
            service: ServiceDefinition::default(),
            references: Vec::new(),
            local_mounts: Vec::new(),
            expanded_bytes: 0,
        }
    }

    /// Returns whether the stack has exceeded its size limit. That error has then been reported.
    pub(crate) fn is_too_large(&self) -> bool {
        self.expanded_bytes > MAX_EXPANDED_STACK_BYTES
    }

    /// Counts data that the key at `location` adds or repeats. Returns `None` if the stack is too large.
    pub(crate) fn count_expansion(
        &mut self,
        location: &SourceLocation,
        bytes: impl FnOnce() -> usize,
    ) -> Option<()> {
        if self.is_too_large() {
            return None;
        }
        self.expanded_bytes += bytes();
        if !self.is_too_large() {
            return Some(());
        }
        let what = format!(
            "the stack expands to more than {} MiB",
            MAX_EXPANDED_STACK_BYTES >> 20
        );
        let help = "repeat less with extends, include and env_file, or split it into several stacks";
        self.add(StackFileFindingKind::BadValue, location, what, help);
        None
    }

    /// Records a value for `stack config`, unless it is null or an empty list or map.
    pub(crate) fn show(&mut self, name: &str, value: impl Into<Json>) {
        let value = value.into();
        if !is_empty(&value) {
            self.service.shown.insert(name.to_owned(), value);
        }
    }

    /// Records a note that the deployed service will differ from its definition in the stack file.
    pub(crate) fn note(&mut self, note: impl Into<String>) {
        self.service.notes.push(note.into());
    }

    /// Records why the service cannot be deployed although the file is valid.
    pub(crate) fn deploy_error(&mut self, why: impl Into<String>) {
        self.service.deploy_errors.push(why.into());
    }

    pub(crate) fn refer(&mut self, undefined: StackFileFindingKind, name: &str, location: &SourceLocation) {
        self.references
            .push((undefined, name.to_owned(), location.clone()));
    }

    /// Records an error, a denied setting or a warning at a location in the stack file.
    pub(crate) fn add(
        &mut self,
        kind: StackFileFindingKind,
        location: &SourceLocation,
        what: impl Into<String>,
        help: impl Into<String>,
    ) {
        self.findings.add(kind, location, what, help);
    }

    /// Reports that a value has the wrong type.
    pub(crate) fn wrong_type(&mut self, node: &YamlNode, expected: &str, help: &str) {
        let is = match node.value {
            YamlValue::Null => "nothing",
            YamlValue::Text(_) => "a string",
            YamlValue::List(_) => "a list",
            YamlValue::Map(_) => "a map",
        };
        let what = format!("expected {expected}, found {is}");
        self.add(StackFileFindingKind::WrongType, &node.location, what, help);
    }

    pub(crate) fn bad_value(
        &mut self,
        location: &SourceLocation,
        what: impl Into<String>,
        help: impl Into<String>,
    ) {
        self.add(StackFileFindingKind::BadValue, location, what, help);
    }

    /// Returns the items of a YAML list. Reports a type error for any other value.
    pub(crate) fn items<'n>(&mut self, node: &'n YamlNode, help: &str) -> &'n [YamlNode] {
        if let YamlValue::Text(_) | YamlValue::Map(_) = node.value {
            self.wrong_type(node, "a list", help);
        }
        node.items()
    }

    /// Returns the entries of a YAML map. Reports a type error for any other value.
    pub(crate) fn entries<'n>(&mut self, node: &'n YamlNode) -> &'n [(Rc<str>, YamlNode)] {
        if let YamlValue::Text(_) | YamlValue::List(_) = node.value {
            self.wrong_type(node, "a map", "write NAME: with its settings below it");
        }
        node.entries()
    }

    /// Returns a YAML map, converting a list of names to a map. Reports a type error for any other value.
    pub(crate) fn named(&mut self, node: &YamlNode, help: &str) -> YamlNode {
        if let YamlValue::Text(_) = node.value {
            self.wrong_type(node, "a list", help);
        }
        keyed(node)
    }

    /// Returns a scalar as a string, or `None` if it is null.
    pub(crate) fn text(&mut self, node: &YamlNode) -> Option<String> {
        if let YamlValue::List(_) | YamlValue::Map(_) = node.value {
            self.wrong_type(node, "a string", "write one value");
        }
        node.text().map(str::to_owned)
    }

    /// Parses a scalar, and reports a value that `parse` rejects.
    pub(crate) fn parse<T>(
        &mut self,
        node: &YamlNode,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let text = self.text(node)?;
        let parsed = parse(text.trim());
        if parsed.is_none() {
            let (what, help) = (format!("'{text}' is not {expected}"), format!("write {expected}"));
            self.bad_value(&node.location, what, help);
        }
        parsed
    }

    /// Parses a quantity such as a size or a duration.
    pub(crate) fn quantity(
        &mut self,
        node: &YamlNode,
        read: fn(&str) -> Result<u64, ComposeError>,
    ) -> Option<u64> {
        let text = self.text(node)?;
        let wrong = |error: ComposeError| self.bad_value(&node.location, error.to_string(), error.hint());
        read(text.trim()).map_err(wrong).ok()
    }

    pub(crate) fn number(&mut self, node: &YamlNode) -> Option<u32> {
        self.parse(node, "a whole number", |text| text.parse().ok())
    }

    pub(crate) fn boolean(&mut self, node: &YamlNode) -> Option<bool> {
        self.parse(node, "true or false", |text| match &*text.to_lowercase() {
            "true" | "yes" | "y" | "on" | "1" => Some(true),
            "false" | "no" | "n" | "off" | "0" => Some(false),
            _ => None,
        })
    }

    /// Parses one of the given keywords.
    pub(crate) fn word(&mut self, node: &YamlNode, words: &[&'static str]) -> Option<&'static str> {
        let expected = format!("one of {}", words.join(", "));
        self.parse(node, &expected, |text| {
            words.iter().find(|word| **word == text).copied()
        })
    }

    /// Parses a keyword of a protobuf enum into its number.
    pub(crate) fn one_of(&mut self, node: &YamlNode, words: KeywordToEnumMap) -> Option<i32> {
        self.parse(node, &words.expected(), |text| words.number(text).ok())
    }

    /// Returns a list of strings with their locations. A single string counts as a list.
    pub(crate) fn texts(&mut self, node: &YamlNode) -> Vec<(SourceLocation, String)> {
        if let YamlValue::Map(_) = node.value {
            self.wrong_type(node, "a list", "write each item on a line that begins with '- '");
            return Vec::new();
        }
        let one = |item: &YamlNode| Some((item.location.clone(), self.text(item)?));
        node.one_or_more().iter().filter_map(one).collect()
    }

    /// Returns a list of strings without their locations.
    pub(crate) fn plain_texts(&mut self, node: &YamlNode) -> Vec<String> {
        self.texts(node).into_iter().map(|(_, text)| text).collect()
    }

    /// Parses a command line: a list, or a string that is split as a shell would split it.
    pub(crate) fn command(&mut self, node: &YamlNode) -> Option<Vec<String>> {
        if matches!(node.value, YamlValue::List(_)) {
            return Some(self.plain_texts(node));
        }
        let text = self.text(node)?;
        let words = shlex::split(&text);
        if words.is_none() {
            let help = "close the quote, or write a list: [\"command\", \"argument\"]";
            self.bad_value(&node.location, "a quote in the command is never closed", help);
        }
        words
    }

    /// Parses key-value pairs: a map, or a list of `NAME=value`. A missing value is `None`.
    pub(crate) fn pairs(&mut self, node: &YamlNode) -> Vec<KeyValueEntry> {
        if let YamlValue::Text(_) = node.value {
            self.wrong_type(node, "a map", "write NAME: value, each on a line of its own");
            return Vec::new();
        }
        for item in node.items().iter().filter(|entry| entry.text().is_none()) {
            self.wrong_type(item, "a string", "write NAME=value");
        }
        let one =
            |(name, node): &(Rc<str>, YamlNode)| (name.to_string(), self.text(node), node.location.clone());
        keyed(node).entries().iter().map(one).collect()
    }

    /// Like [`StackFileReader::pairs`], but a missing value is an empty string.
    pub(crate) fn plain_pairs(&mut self, node: &YamlNode) -> StringMap {
        let plain = |(name, value, _): KeyValueEntry| (name, value.unwrap_or_default());
        self.pairs(node).into_iter().map(plain).collect()
    }
}
