//! Parses YAML 1.2.2 into a tree in which each value has its source location. Variables are interpolated
//! during parsing.
//!
//! Anchored values are shared rather than copied, so that a small file cannot expand into a large tree.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use granit_parser::{Event, Parser, ScalarStyle, ScanError, StrInput, Tag};

use crate::finding::{FindingKind, StackFileFindings};
use crate::location::{SourceFile, SourceLocation, YamlKeyOrIndex};
use crate::syntax::variables::InterpolationVariables;

/// Maximum nesting of lists and maps. A stack file has about eight levels.
const MAX_DEPTH: usize = 64;
/// Maximum number of values in one file, including those that a merge copies.
const MAX_VALUES: usize = 100_000;

/// A value with its location.
#[derive(Debug, Clone)]
pub(crate) struct YamlNode {
    pub(crate) location: SourceLocation,
    pub(crate) value: YamlValue,
    pub(crate) merge: MergeMode,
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
pub(crate) enum MergeMode {
    /// Both values are merged.
    #[default]
    Add,
    /// `!override`: this value replaces the earlier one.
    Replace,
    /// `!reset`: the key is removed.
    Remove,
}

impl YamlNode {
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

    /// Returns a map with this node's location and merge mode.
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

    /// Returns a scalar as it was written.
    pub(crate) fn text(&self) -> Option<&str> {
        match &self.value {
            YamlValue::Text(text) => Some(text),
            _ => None,
        }
    }
}

/// Parses one document. Returns `None` on a syntax error. Any other error is reported as a finding, and
/// parsing continues.
pub(crate) fn load(
    text: &str,
    source: &Rc<SourceFile>,
    variables: &InterpolationVariables,
    findings: &mut StackFileFindings,
) -> Option<YamlNode> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut loader = YamlLoader {
        parser: Parser::new_from_str(text),
        text,
        root: SourceLocation::of(source),
        variables,
        findings,
        anchors: BTreeMap::new(),
        values: 0,
        documents: 0,
    };
    let read = loader.document();
    let stopped =
        |(location, what, help): SyntaxError| findings.add(FindingKind::Syntax, &location, what, help);
    read.map_err(stopped).ok()
}

struct YamlLoader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    text: &'a str,
    root: SourceLocation,
    variables: &'a InterpolationVariables,
    findings: &'a mut StackFileFindings,
    anchors: BTreeMap<usize, YamlValue>,
    values: usize,
    documents: usize,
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
    /// Returns the next value event and its line.
    fn next(&mut self) -> Result<Option<(Event<'a>, usize)>, SyntaxError> {
        while let Some(next) = self.parser.next_event() {
            let (event, span) = next.map_err(|error| self.malformed(&error))?;
            let line = span.start.line();
            match event {
                Event::DocumentStart(..) if self.documents > 0 => {
                    return syntax_error(
                        &self.root.on_line(line),
                        "the file contains more than one YAML document",
                    );
                }
                Event::DocumentStart(..) => self.documents += 1,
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

    fn document(&mut self) -> Result<YamlNode, SyntaxError> {
        let Some((event, line)) = self.next()? else {
            let (location, value, merge) = (self.root.clone(), YamlValue::Null, MergeMode::Add);
            return Ok(YamlNode {
                location,
                value,
                merge,
            });
        };
        let node = self.node(event, self.root.on_line(line), 0)?;
        self.next()?; // fails on a second document
        Ok(node)
    }

    /// Parses the value that starts with `event`.
    fn node(
        &mut self,
        event: Event<'a>,
        location: SourceLocation,
        depth: usize,
    ) -> Result<YamlNode, SyntaxError> {
        self.count(&location)?;
        if depth > MAX_DEPTH {
            return syntax_error(&location, format!("more than {MAX_DEPTH} levels"));
        }
        let (value, anchor, tag) = match event {
            Event::Scalar(text, style, anchor, tag) => (self.scalar(&text, style, &location), anchor, tag),
            Event::SequenceStart(_, anchor, tag) => (self.list(&location, depth)?, anchor, tag),
            Event::MappingStart(_, anchor, tag) => (self.map(&location, depth)?, anchor, tag),
            Event::Alias(anchor) => match self.anchors.get(&anchor) {
                Some(value) => (value.clone(), 0, None),
                None => return syntax_error(&location, "the alias refers to an anchor that contains it"),
            },
            _ => return syntax_error(&location, "a value is expected here"),
        };
        if anchor > 0 {
            self.anchors.insert(anchor, value.clone());
        }
        let merge = self.merge(tag.as_deref(), &location);
        Ok(YamlNode {
            location,
            value,
            merge,
        })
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
            let key: Rc<str> = match event {
                Event::Scalar(text, ..) => text.into(),
                Event::Alias(_) => return syntax_error(&location.on_line(line), "a key cannot be an alias"),
                _ => return syntax_error(&location.on_line(line), "a key must be a scalar"),
            };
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
                        .add(FindingKind::WrongType, &node.location, what, help);
                }
                _ if keys.insert(key.clone()) => entries.push((key, node)),
                _ => {
                    let what = format!("'{key}' is a duplicate key");
                    let help = "merge both under one key, since YAML keeps only one of them";
                    self.findings
                        .add(FindingKind::DuplicateKey, &node.location, what, help);
                }
            }
        }
        for (key, node) in merged.iter().flat_map(YamlNode::entries) {
            self.count(location)?;
            if keys.insert(key.clone()) {
                entries.push((key.clone(), node.clone()));
            }
        }
        Ok(YamlValue::Map(Rc::new(entries)))
    }

    fn scalar(&mut self, text: &str, style: ScalarStyle, location: &SourceLocation) -> YamlValue {
        if style == ScalarStyle::Plain {
            match text {
                "" | "~" | "null" | "Null" | "NULL" => return YamlValue::Null,
                "True" | "TRUE" => return YamlValue::Text("true".into()),
                "False" | "FALSE" => return YamlValue::Text("false".into()),
                _ => {}
            }
        }
        YamlValue::Text(self.variables.interpolate(text, location, self.findings).into())
    }

    /// Returns the merge mode that a tag selects. Standard YAML tags are ignored.
    fn merge(&mut self, tag: Option<&Tag>, location: &SourceLocation) -> MergeMode {
        let tag = tag
            .filter(|candidate| candidate.is_custom())
            .map(ToString::to_string);
        match tag.as_deref() {
            Some("!reset") => return MergeMode::Remove,
            Some("!override") => return MergeMode::Replace,
            None | Some("!") => {}
            Some(tag) => {
                let what = format!("the tag {tag} is not supported");
                let help = "the supported tags are !reset and !override";
                self.findings.add(FindingKind::BadValue, location, what, help);
            }
        }
        MergeMode::Add
    }

    fn count(&mut self, location: &SourceLocation) -> Result<(), SyntaxError> {
        self.values += 1;
        if self.values > MAX_VALUES {
            syntax_error(location, format!("more than {MAX_VALUES} values"))
        } else {
            Ok(())
        }
    }
}
