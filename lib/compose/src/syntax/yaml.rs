//! Parses YAML 1.2.2 into a tree in which each value has its source location. Variables are interpolated
//! during parsing.
//!
//! An alias counts with the size of its anchor, so that a small file cannot expand into a large tree.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use granit_parser::{Event, Parser, ScalarStyle, ScanError, StrInput, Tag};

use crate::finding::{StackFileFindingKind, StackFileFindings};
use crate::location::{SourceFile, SourceLocation, YamlKeyOrIndex};

/// Maximum nesting of lists and maps. A stack file has about eight levels.
const MAX_DEPTH: usize = 64;
/// Maximum number of values in one file, including those that aliases repeat.
const MAX_VALUES: usize = 100_000;
/// For the limit on the number of YAML values, a long string counts as one more value for each this many
/// bytes.
const BYTES_PER_VALUE: usize = 256;
/// The amount with which each value counts toward the size of an expanded stack, in addition to its text.
pub(crate) const VALUE_OVERHEAD_BYTES: usize = 64;

/// A value with its location.
#[derive(Debug, Clone)]
pub(crate) struct YamlNode {
    pub(crate) location: SourceLocation,
    pub(crate) value: YamlValue,
    pub(crate) merge: YamlMergeMode,
}

/// A YAML value. All scalars are strings.
#[derive(Debug, Clone)]
pub(crate) enum YamlValue {
    Null,
    Text(Rc<str>),
    List(Rc<Vec<YamlNode>>),
    Map(Rc<Map>),
}

/// A map's entries in source order.
pub(crate) type Map = Vec<(Rc<str>, YamlNode)>;

/// The rule for merging a value with the same key in an earlier file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum YamlMergeMode {
    /// The value is merged with the one from the earlier file.
    #[default]
    Add,
    /// `!override`: this value replaces the earlier one.
    Replace,
    /// `!reset`: the key is removed.
    Remove,
}

impl YamlNode {
    /// Returns an empty value.
    pub(crate) fn null(location: SourceLocation) -> Self {
        Self {
            location,
            value: YamlValue::Null,
            merge: YamlMergeMode::Add,
        }
    }

    /// Returns the entries of a map, or none for any other type.
    pub(crate) fn entries(&self) -> &[(Rc<str>, YamlNode)] {
        match &self.value {
            YamlValue::Map(map) => map,
            _ => &[],
        }
    }

    /// Returns the items of a list, or none for any other type.
    pub(crate) fn items(&self) -> &[YamlNode] {
        match &self.value {
            YamlValue::List(list) => list,
            _ => &[],
        }
    }

    /// Returns the items of a list, or the value itself if it is not a list.
    pub(crate) fn one_or_more(&self) -> &[YamlNode] {
        match &self.value {
            YamlValue::List(list) => list,
            _ => std::slice::from_ref(self),
        }
    }

    /// Returns a YAML map with these entries, and with this node's source location and merge mode.
    pub(crate) fn with_entries(&self, entries: Map) -> Self {
        self.with(YamlValue::Map(Rc::new(entries)))
    }

    /// Returns a new YAML node that holds `value` and keeps this node's source location and merge mode.
    pub(crate) fn with(&self, value: YamlValue) -> Self {
        let location = self.location.clone();
        let merge = self.merge;
        Self {
            location,
            value,
            merge,
        }
    }

    /// Returns this node nested under the keys in `path`.
    pub(crate) fn nested_under(&self, path: &[&str]) -> Self {
        let wrap = |node: Self, key: &&str| self.with_entries(vec![((*key).into(), node)]);
        path.iter().rev().fold(self.clone(), wrap)
    }

    /// Returns a map's value for `key`.
    pub(crate) fn get(&self, key: &str) -> Option<&YamlNode> {
        let found = self.entries().iter().find(|(name, _)| **name == *key);
        found.map(|(_, node)| node)
    }

    /// Estimates the work of copying this value, as the size of its text and a fixed amount for each value in it.
    pub(crate) fn expanded_bytes(&self) -> usize {
        VALUE_OVERHEAD_BYTES
            + match &self.value {
                YamlValue::Null => 0,
                YamlValue::Text(text) => text.len(),
                YamlValue::List(items) => items.iter().map(Self::expanded_bytes).sum::<usize>(),
                YamlValue::Map(map) => map
                    .iter()
                    .map(|(key, node)| key.len() + node.expanded_bytes())
                    .sum::<usize>(),
            }
    }

    /// Returns a scalar as it was written.
    pub(crate) fn text(&self) -> Option<&str> {
        match &self.value {
            YamlValue::Text(text) => Some(text),
            _ => None,
        }
    }
}

/// Parses the documents of a file. Returns none after a syntax error. Any other error is reported as a finding,
/// and parsing continues.
pub(crate) fn load(text: &str, source: &Rc<SourceFile>, findings: &mut StackFileFindings) -> Vec<YamlNode> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut loader = YamlLoader {
        parser: Parser::new_from_str(text),
        text,
        root: SourceLocation::of(source),
        findings,
        anchors: BTreeMap::new(),
        values: 0,
    };
    let documents = loader.documents();
    documents.unwrap_or_else(|(location, what, help)| {
        findings.add(StackFileFindingKind::Syntax, &location, what, help);
        Vec::new()
    })
}

struct YamlLoader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    text: &'a str,
    root: SourceLocation,
    findings: &'a mut StackFileFindings,
    /// The YAML nodes that have an anchor, each with the number of values in it.
    anchors: BTreeMap<usize, (YamlNode, usize)>,
    values: usize,
}

/// A fatal parse error: location, reason and hint.
type SyntaxError = (SourceLocation, String, &'static str);

fn syntax_error<T>(location: &SourceLocation, why: impl Into<String>) -> Result<T, SyntaxError> {
    Err((
        location.clone(),
        why.into(),
        "reduce the nesting, or split the stack into several files",
    ))
}

impl<'a> YamlLoader<'a> {
    /// Returns the YAML parser's next event for a value, and its line number.
    fn next(&mut self) -> Result<Option<(Event<'a>, usize)>, SyntaxError> {
        while let Some(next) = self.parser.next_event() {
            let (event, span) = next.map_err(|error| self.malformed(&error))?;
            let line = span.start.line();
            match event {
                Event::Scalar(..)
                | Event::Alias(_)
                | Event::SequenceStart(..)
                | Event::SequenceEnd
                | Event::MappingStart(..)
                | Event::MappingEnd => return Ok(Some((event, line))),
                _ => {}
            }
        }
        Ok(None)
    }

    fn malformed(&self, error: &ScanError) -> SyntaxError {
        let location = self.root.on_line(error.marker().line());
        let line = self.text.lines().nth(location.line.saturating_sub(1));
        let help = if line.is_some_and(|text| text.trim_start_matches(' ').starts_with('\t')) {
            "YAML indents with spaces, never with tabs"
        } else {
            "check this line and the previous one: the indentation, the quotes, and that a space follows \
             each ':'"
        };
        (location, error.info(), help)
    }

    fn documents(&mut self) -> Result<Vec<YamlNode>, SyntaxError> {
        let mut documents = Vec::new();
        while let Some((event, line)) = self.next()? {
            documents.push(self.node(event, self.root.on_line(line), 0)?);
        }
        Ok(documents)
    }

    /// Parses the YAML value that starts with the parser event `event`.
    fn node(
        &mut self,
        event: Event<'a>,
        location: SourceLocation,
        depth: usize,
    ) -> Result<YamlNode, SyntaxError> {
        let values_before = self.values;
        self.count(1, &location)?;
        if depth > MAX_DEPTH {
            return syntax_error(&location, format!("more than {MAX_DEPTH} levels"));
        }
        let (value, anchor, tag) = match event {
            Event::Scalar(text, style, anchor, tag) => (self.scalar(&text, style, &location)?, anchor, tag),
            Event::SequenceStart(_, anchor, tag) => (self.list(&location, depth)?, anchor, tag),
            Event::MappingStart(_, anchor, tag) => (self.map(&location, depth)?, anchor, tag),
            Event::Alias(anchor) => return self.alias(anchor, location),
            _ => return syntax_error(&location, "a value is expected here"),
        };
        let node = YamlNode {
            location,
            value,
            merge: merge_mode(tag.as_deref()),
        };
        if anchor > 0 {
            self.anchors
                .insert(anchor, (node.clone(), self.values - values_before));
        }
        Ok(node)
    }

    fn alias(&mut self, anchor: usize, location: SourceLocation) -> Result<YamlNode, SyntaxError> {
        let Some((node, values)) = self.anchors.get(&anchor).cloned() else {
            return syntax_error(&location, "the alias refers to an anchor that contains it");
        };
        self.count(values, &location)?;
        Ok(YamlNode { location, ..node })
    }

    /// Parses the YAML key that starts with the parser event `event`. Variables in keys are not interpolated.
    fn key(&mut self, event: Event<'a>, location: SourceLocation) -> Result<Rc<str>, SyntaxError> {
        let (value, anchor) = match event {
            Event::Scalar(text, _, anchor, _) => (YamlValue::Text(text.into()), anchor),
            Event::Alias(anchor) => (self.alias(anchor, location.clone())?.value, 0),
            _ => (YamlValue::Null, 0),
        };
        let YamlValue::Text(key) = value.clone() else {
            return syntax_error(&location, "a key must be a scalar");
        };
        let values = key.len() / BYTES_PER_VALUE;
        self.count(values, &location)?;
        if anchor > 0 {
            self.anchors
                .insert(anchor, (YamlNode::null(location).with(value), values));
        }
        Ok(key)
    }

    fn list(&mut self, location: &SourceLocation, depth: usize) -> Result<YamlValue, SyntaxError> {
        let mut items = Vec::new();
        while let Some((event, line)) = self.next()?.filter(|(event, _)| *event != Event::SequenceEnd) {
            let location = location.step(YamlKeyOrIndex::Item(items.len()), line);
            items.push(self.node(event, location, depth + 1)?);
        }
        Ok(YamlValue::List(Rc::new(items)))
    }

    fn map(&mut self, location: &SourceLocation, depth: usize) -> Result<YamlValue, SyntaxError> {
        let (mut entries, mut keys) = (Map::new(), BTreeSet::new());
        // The maps merged in with `<<`.
        let mut merged: Vec<YamlNode> = Vec::new();
        while let Some((event, line)) = self.next()?.filter(|(event, _)| *event != Event::MappingEnd) {
            let key = self.key(event, location.on_line(line))?;
            let Some((event, _)) = self.next()? else { break };
            let node = self.node(
                event,
                location.step(YamlKeyOrIndex::Key(key.clone()), line),
                depth + 1,
            )?;
            match (&*key, &node.value) {
                ("<<", YamlValue::Map(_)) => merged.push(node),
                ("<<", YamlValue::List(list)) => merged.extend(list.iter().cloned()),
                ("<<", _) => {
                    let what = "'<<' takes a map, or a list of maps";
                    let help = "write <<: *NAME, and mark the map with &NAME";
                    self.findings
                        .add(StackFileFindingKind::WrongType, &node.location, what, help);
                }
                _ if keys.insert(key.clone()) => entries.push((key, node)),
                _ => {
                    let what = format!("'{key}' is a duplicate key");
                    let help = "merge both under one key, since YAML keeps only one of them";
                    self.findings
                        .add(StackFileFindingKind::DuplicateKey, &node.location, what, help);
                }
            }
        }
        for (key, node) in merged.iter().flat_map(YamlNode::entries) {
            if keys.insert(key.clone()) {
                entries.push((key.clone(), node.clone()));
            }
        }
        Ok(YamlValue::Map(Rc::new(entries)))
    }

    fn scalar(
        &mut self,
        text: &str,
        style: ScalarStyle,
        location: &SourceLocation,
    ) -> Result<YamlValue, SyntaxError> {
        let text = match (style == ScalarStyle::Plain, text) {
            (true, "" | "~" | "null" | "Null" | "NULL") => return Ok(YamlValue::Null),
            (true, "True" | "TRUE") => "true".to_owned(),
            (true, "False" | "FALSE") => "false".to_owned(),
            (true, _) if !location.source.is_literal && is_file_mode(location) => octal_mode(text),
            _ => text.to_owned(),
        };
        let source = &location.source;
        let text = if source.is_literal {
            text
        } else {
            source.variables.interpolate(&text, location, self.findings)
        };
        self.count(text.len() / BYTES_PER_VALUE, location)?;
        Ok(YamlValue::Text(text.into()))
    }

    fn count(&mut self, values: usize, location: &SourceLocation) -> Result<(), SyntaxError> {
        self.values += values;
        if self.values > MAX_VALUES {
            syntax_error(location, format!("more than {MAX_VALUES} values"))
        } else {
            Ok(())
        }
    }
}

/// Returns the merge mode that a YAML tag such as `!override` selects. As in Compose, other tags have no
/// effect.
fn merge_mode(tag: Option<&Tag>) -> YamlMergeMode {
    match tag.map(ToString::to_string).as_deref() {
        Some("!reset") => YamlMergeMode::Remove,
        Some("!override") => YamlMergeMode::Replace,
        _ => YamlMergeMode::Add,
    }
}

/// Returns whether a YAML value is the file `mode` of a list item, as in a service's `secrets` and `configs`.
fn is_file_mode(location: &SourceLocation) -> bool {
    location.name() == "mode" && location.key().ends_with("].mode")
}

/// Converts a file mode that is a decimal number in YAML, such as 256, to octal. A quoted mode is always octal.
fn octal_mode(text: &str) -> String {
    match text.parse::<u32>() {
        Ok(mode @ ..=0o777) if !text.starts_with('0') => format!("0{mode:o}"),
        _ => text.to_owned(),
    }
}
