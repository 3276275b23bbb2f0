//! Typed access to a YAML file that is not a stack file, such as `cluster.yml`.
//!
//! A getter that finds an invalid value records an error with its line and returns `None`. The caller reads the whole
//! file, and then reports [`YamlDocument::errors`] together. Values are literal: no variables are interpolated.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;

use serde_json::Value as Json;

use crate::error::ComposeError;
use crate::finding::{FindingSeverity, StackFileFindingKind, StackFileFindings};
use crate::input::{MAX_TEXT_BYTES, into_text, read_limited};
use crate::location::{SourceFile, SourceLocation};
use crate::schema::key::closest_key;
use crate::syntax::yaml::{self, YamlNode, YamlValue};

/// A parsed YAML file, and the errors that have been found in it.
#[derive(Debug)]
pub struct YamlDocument {
    /// `None` after a syntax error.
    root: Option<YamlNode>,
    findings: RefCell<StackFileFindings>,
}

impl YamlDocument {
    /// Reads a file of at most 1 MiB.
    pub fn read(path: &Path) -> std::io::Result<Self> {
        let text = into_text(read_limited(path, MAX_TEXT_BYTES)?)?;
        Ok(Self::parse(&path.display().to_string(), &text))
    }

    /// Parses `text`. Errors show `name` as the file.
    pub fn parse(name: &str, text: &str) -> Self {
        let source = Rc::new(SourceFile {
            name: name.to_owned(),
            is_literal: true,
            ..SourceFile::default()
        });
        let mut findings = StackFileFindings::default();
        let mut documents = yaml::load(text, &source, &mut findings).into_iter();
        let empty =
            || (!findings.has_errors()).then(|| YamlNode::null(SourceLocation::of(&source).on_line(1)));
        let root = documents.next().or_else(empty);
        if let Some(second) = documents.next() {
            let (what, help) = ("the file has a second YAML document", "remove the '---' line");
            findings.add(StackFileFindingKind::Syntax, &second.location, what, help);
        }
        Self {
            root,
            findings: RefCell::new(findings),
        }
    }

    /// Returns the top-level value, or `None` if the file has a syntax error.
    pub fn root(&self) -> Option<YamlField<'_>> {
        let findings = &self.findings;
        self.root.as_ref().map(|node| YamlField { node, findings })
    }

    /// Returns the errors in the order of their lines, each as `FILE:LINE: KEY: problem` with a hint below it.
    pub fn errors(&self) -> Vec<String> {
        let errors = self.findings.borrow().with_severity(FindingSeverity::Error);
        errors.iter().map(|error| error.render("")).collect()
    }
}

/// One value of a [`YamlDocument`].
#[derive(Debug, Clone, Copy)]
pub struct YamlField<'a> {
    node: &'a YamlNode,
    findings: &'a RefCell<StackFileFindings>,
}

impl<'a> YamlField<'a> {
    /// Records an error at this value. Only the first error at a value is kept.
    pub fn report(self, what: impl Into<String>, help: impl Into<String>) {
        let mut findings = self.findings.borrow_mut();
        if !findings.has(&self.node.location) {
            findings.add(StackFileFindingKind::BadValue, &self.node.location, what, help);
        }
    }

    /// Records an error at a key below this value, such as `update.order`. If the file lacks that key, the error gets the
    /// line of the closest enclosing one.
    pub fn report_below(self, path: &str, what: impl Into<String>, help: impl Into<String>) {
        if let Some(field) = self.get(path) {
            return field.report(what, help);
        }
        if let Some((field, rest)) = path
            .split_once('.')
            .and_then(|(key, rest)| Some((self.get(key)?, rest)))
        {
            return field.report_below(rest, what, help);
        }
        let location = self.node.location.at(path, self.node.location.line);
        let mut findings = self.findings.borrow_mut();
        findings.add(StackFileFindingKind::BadValue, &location, what, help);
    }

    /// Converts the value to JSON, in which every scalar is a string.
    pub fn to_json(self) -> Json {
        match &self.node.value {
            YamlValue::Null => Json::Null,
            YamlValue::Text(text) => Json::from(&**text),
            YamlValue::List(_) => self.items().into_iter().map(Self::to_json).collect(),
            YamlValue::Map(_) => self
                .entries()
                .into_iter()
                .map(|(key, field)| (key, field.to_json()))
                .collect(),
        }
    }

    /// Checks that the value is a map whose keys are all in `known`, and returns it. Keys that start with `x-` are
    /// ignored, so that a file can define YAML anchors.
    pub fn with_keys(self, known: &[&str]) -> Self {
        for (key, field) in self.entries() {
            if !known.contains(&key) && !key.starts_with("x-") {
                let help = match closest_key(key, known.iter().copied()) {
                    Some(near) => format!("did you mean {near}?"),
                    None => format!("the keys are: {}", known.join(", ")),
                };
                field.report(format!("unknown key '{key}'"), help);
            }
        }
        self
    }

    /// Returns the value of an optional key of a map.
    pub fn get(self, key: &str) -> Option<Self> {
        self.node.get(key).map(|node| Self { node, ..self })
    }

    /// Returns the value of a key that a map must have.
    pub fn require(self, key: &str) -> Option<Self> {
        let found = self.get(key);
        if found.is_none() && matches!(self.node.value, YamlValue::Map(_) | YamlValue::Null) {
            self.report_below(key, "this key is required", format!("add '{key}:' with a value"));
        }
        found
    }

    /// Returns the entries of a map, in the order of the file. An empty value has none.
    pub fn entries(self) -> Vec<(&'a str, Self)> {
        if let YamlValue::Text(_) | YamlValue::List(_) = self.node.value {
            self.report("expected a map", "write KEY: value, each on a line of its own");
        }
        let entries = self.node.entries().iter();
        entries
            .map(|(key, node)| (&**key, Self { node, ..self }))
            .collect()
    }

    /// Returns the items of a list. An empty value has none.
    pub fn items(self) -> Vec<Self> {
        if let YamlValue::Text(_) | YamlValue::Map(_) = self.node.value {
            self.report(
                "expected a list",
                "write each item on a line that begins with '- '",
            );
        }
        self.node
            .items()
            .iter()
            .map(|node| Self { node, ..self })
            .collect()
    }

    /// Returns whether the value is a scalar, for a key that takes either a scalar or a collection.
    pub fn is_scalar(self) -> bool {
        self.node.text().is_some()
    }

    /// Returns a scalar as it was written.
    pub fn text(self) -> Option<&'a str> {
        if !self.is_scalar() {
            self.report("expected one value", "write a string or a number after the ':'");
        }
        self.node.text()
    }

    /// Parses a scalar. `expected` describes a valid value, such as "a whole number".
    pub fn parse<T>(self, expected: &str, parse: impl FnOnce(&str) -> Option<T>) -> Option<T> {
        let text = self.text()?;
        let parsed = parse(text);
        if parsed.is_none() {
            self.report(format!("'{text}' is not valid"), format!("write {expected}"));
        }
        parsed
    }

    /// Parses a scalar with a function of [`crate::value::quantity`].
    pub fn quantity<T>(self, parse: fn(&str) -> Result<T, ComposeError>) -> Option<T> {
        let report = |error: ComposeError| self.report(error.to_string(), error.hint());
        parse(self.text()?).map_err(report).ok()
    }

    /// Parses one of the given keywords, and returns its value.
    pub fn keyword<T: Copy>(self, keywords: &[(&str, T)]) -> Option<T> {
        let words = Vec::from_iter(keywords.iter().map(|(word, _)| *word)).join(", ");
        self.parse(&format!("one of {words}"), |text| {
            let found = keywords.iter().find(|(word, _)| *word == text);
            found.map(|(_, value)| *value)
        })
    }

    /// Parses a whole number.
    pub fn number(self) -> Option<u32> {
        self.parse("a whole number", |text| text.parse().ok())
    }

    /// Parses `true` or `false`.
    pub fn boolean(self) -> Option<bool> {
        self.keyword(&[("true", true), ("false", false)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn document_with_several_mistakes_reports_each_with_its_line() {
        let document = YamlDocument::parse("a.yml", "sise: 3\ncount: many\nlist: one\nx-base: $HOME\n");
        let root = document.root().expect("the syntax is valid");
        root.with_keys(&["size", "count", "list", "name"]);
        assert!(root.require("name").is_none());
        assert_eq!(root.get("count").and_then(YamlField::number), None);
        assert!(root.get("list").is_some_and(|list| list.items().is_empty()));
        assert_eq!(root.get("x-base").and_then(YamlField::text), Some("$HOME"));
        let expected = [
            "a.yml:1: name: this key is required\n    add 'name:' with a value",
            "a.yml:1: sise: unknown key 'sise'\n    did you mean size?",
            "a.yml:2: count: 'many' is not valid\n    write a whole number",
            "a.yml:3: list: expected a list\n    write each item on a line that begins with '- '",
        ];
        assert_eq!(document.errors(), expected);
    }

    #[test]
    fn document_with_a_syntax_error_has_no_root() {
        let document = YamlDocument::parse("a.yml", "a: [\n");
        assert!(document.root().is_none());
        assert_eq!(document.errors().len(), 1);
    }
}
