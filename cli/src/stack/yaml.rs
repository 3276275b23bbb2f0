//! YAML (1.2.2) as a tree in which each value knows where it was written. Variables are filled in on the way.
//!
//! What an anchor names is shared and not copied, so that a small file cannot become a large tree.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use granit_parser::{Event, Parser, ScalarStyle, ScanError, StrInput, Tag};

use super::finding::{Findings, Kind};
use super::variables::Variables;

/// Levels of lists and maps. A stack file has about eight.
const DEPTH: usize = 64;
/// Values of one file, those that a merge copies included.
const VALUES: usize = 100_000;

/// A file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Source {
    /// As findings name it.
    pub(super) name: String,
    /// Paths in it go out from here.
    pub(super) folder: PathBuf,
}

impl Source {
    pub(super) fn of(name: String, folder: &Path) -> Rc<Self> {
        let folder = folder.to_owned();
        Rc::new(Self { name, folder })
    }
}

/// Where something is written.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub(super) source: Rc<Source>,
    /// From 1.
    pub(super) line: usize,
    path: Option<Rc<Step>>,
}

#[derive(Debug)]
struct Step {
    before: Option<Rc<Step>>,
    name: Name,
}

#[derive(Debug)]
enum Name {
    Key(Rc<str>),
    Item(usize),
}

impl Place {
    /// The file as a whole.
    pub(super) fn of(source: &Rc<Source>) -> Self {
        Self {
            source: source.clone(),
            line: 0,
            path: None,
        }
    }

    fn step(&self, name: Name, line: usize) -> Self {
        let before = self.path.clone();
        Self {
            source: self.source.clone(),
            line,
            path: Some(Rc::new(Step { before, name })),
        }
    }

    /// The same on this line.
    pub(super) fn on_line(&self, line: usize) -> Self {
        Self { line, ..self.clone() }
    }

    /// A key of what is here.
    pub(super) fn at(&self, key: &str, line: usize) -> Self {
        self.step(Name::Key(key.into()), line)
    }

    /// The path of the key, like `services.web.ports[0]`.
    pub(super) fn key(&self) -> String {
        self.path.as_deref().map(Step::key).unwrap_or_default()
    }

    /// The last key of its path.
    pub(super) fn name(&self) -> &str {
        match self.path.as_ref().map(|it| &it.name) {
            Some(Name::Key(name)) => name,
            _ => "",
        }
    }
}

impl Step {
    fn key(&self) -> String {
        let before = self.before.as_deref().map(Self::key).unwrap_or_default();
        match &self.name {
            Name::Key(name) if before.is_empty() => name.to_string(),
            Name::Key(name) => before + "." + name,
            Name::Item(number) => before + &format!("[{number}]"),
        }
    }
}

/// A value with its place.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) place: Place,
    pub(super) value: Value,
    pub(super) merge: Merge,
}

/// What is there.
#[derive(Debug, Clone)]
pub(super) enum Value {
    Null,
    Text(Rc<str>),
    List(Rc<Vec<Node>>),
    Map(Rc<Map>),
}

/// A map in its order.
pub(super) type Map = Vec<(Rc<str>, Node)>;

/// What becomes of it where a file before this one says something else.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Merge {
    /// Both count.
    #[default]
    Add,
    /// `!override`: this one alone.
    Replace,
    /// `!reset`: neither.
    Remove,
}

impl Node {
    /// The entries of a map; none of anything else.
    pub(super) fn entries(&self) -> &[(Rc<str>, Node)] {
        match &self.value {
            Value::Map(map) => map,
            _ => &[],
        }
    }

    /// The items of a list; none of anything else.
    pub(super) fn items(&self) -> &[Node] {
        match &self.value {
            Value::List(list) => list,
            _ => &[],
        }
    }

    /// The items of a list, or the value itself in place of a list.
    pub(super) fn one_or_more(&self) -> &[Node] {
        match &self.value {
            Value::List(list) => list,
            _ => std::slice::from_ref(self),
        }
    }

    /// A map in the place of this value.
    pub(super) fn with_entries(&self, entries: Map) -> Self {
        self.with(Value::Map(Rc::new(entries)))
    }

    /// Another value in the place of this one.
    pub(super) fn with(&self, value: Value) -> Self {
        let place = self.place.clone();
        let merge = self.merge;
        Self { place, value, merge }
    }

    /// The same as if it stood below these keys.
    pub(super) fn below(&self, path: &[&str]) -> Self {
        let wrap = |node: Self, key: &&str| self.with_entries(vec![((*key).into(), node)]);
        path.iter().rev().fold(self.clone(), wrap)
    }

    /// What a map has under this key.
    pub(super) fn get(&self, key: &str) -> Option<&Node> {
        let found = self.entries().iter().find(|(name, _)| **name == *key);
        found.map(|(_, node)| node)
    }

    /// A text, a number or a truth value, as it is written.
    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }
}

/// Reads one document. Nothing where it is no YAML; every other mistake is a finding, and the rest is read.
pub(super) fn load(
    text: &str,
    source: &Rc<Source>,
    variables: &Variables,
    findings: &mut Findings,
) -> Option<Node> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut loader = Loader {
        parser: Parser::new_from_str(text),
        text,
        root: Place::of(source),
        variables,
        findings,
        anchors: BTreeMap::new(),
        values: 0,
        documents: 0,
    };
    let read = loader.document();
    let stopped = |(place, what, help): Stop| findings.add(Kind::Syntax, &place, what, help);
    read.map_err(stopped).ok()
}

struct Loader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    text: &'a str,
    root: Place,
    variables: &'a Variables,
    findings: &'a mut Findings,
    anchors: BTreeMap<usize, Value>,
    values: usize,
    documents: usize,
}

/// Reading ends, here and for this reason; and what to write instead.
type Stop = (Place, String, &'static str);

fn stop<T>(place: &Place, why: impl Into<String>) -> Result<T, Stop> {
    Err((place.clone(), why.into(), "write it flatter, or in several files"))
}

impl<'a> Loader<'a> {
    /// What comes next of values, with its line.
    fn next(&mut self) -> Result<Option<(Event<'a>, usize)>, Stop> {
        while let Some(next) = self.parser.next_event() {
            let (event, span) = next.map_err(|error| self.malformed(&error))?;
            let line = span.start.line();
            match event {
                Event::DocumentStart(..) if self.documents > 0 => {
                    return stop(&self.root.on_line(line), "a second document begins here");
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

    fn malformed(&self, error: &ScanError) -> Stop {
        let place = self.root.on_line(error.marker().line());
        let line = self.text.lines().nth(place.line.saturating_sub(1));
        let help = if line.is_some_and(|it| it.trim_start_matches(' ').starts_with('\t')) {
            "YAML indents with spaces, never with tabs"
        } else {
            "look at this line and the one before: check the indentation, the quotes, and that a space follows each ':'"
        };
        (place, error.info(), help)
    }

    fn document(&mut self) -> Result<Node, Stop> {
        let Some((event, line)) = self.next()? else {
            let (place, value, merge) = (self.root.clone(), Value::Null, Merge::Add);
            return Ok(Node { place, value, merge });
        };
        let node = self.node(event, self.root.on_line(line), 0)?;
        self.next()?; // a second one is a mistake
        Ok(node)
    }

    /// The value that begins so.
    fn node(&mut self, event: Event<'a>, place: Place, depth: usize) -> Result<Node, Stop> {
        self.count(&place)?;
        if depth > DEPTH {
            return stop(&place, format!("more than {DEPTH} levels"));
        }
        let (value, anchor, tag) = match event {
            Event::Scalar(text, style, anchor, tag) => (self.scalar(&text, style, &place), anchor, tag),
            Event::SequenceStart(_, anchor, tag) => (self.list(&place, depth)?, anchor, tag),
            Event::MappingStart(_, anchor, tag) => (self.map(&place, depth)?, anchor, tag),
            Event::Alias(anchor) => match self.anchors.get(&anchor) {
                Some(value) => (value.clone(), 0, None),
                None => return stop(&place, "the alias refers to an anchor that contains it"),
            },
            _ => return stop(&place, "a value is expected here"),
        };
        if anchor > 0 {
            self.anchors.insert(anchor, value.clone());
        }
        let merge = self.merge(tag.as_deref(), &place);
        Ok(Node { place, value, merge })
    }

    fn list(&mut self, place: &Place, depth: usize) -> Result<Value, Stop> {
        let mut items = Vec::new();
        while let Some((event, line)) = self.next()?.filter(|(event, _)| *event != Event::SequenceEnd) {
            let place = place.step(Name::Item(items.len()), line);
            items.push(self.node(event, place, depth + 1)?);
        }
        Ok(Value::List(Rc::new(items)))
    }

    fn map(&mut self, place: &Place, depth: usize) -> Result<Value, Stop> {
        let (mut entries, mut keys) = (Map::new(), BTreeSet::new());
        // What `<<` brings in.
        let mut merged: Vec<Node> = Vec::new();
        while let Some((event, line)) = self.next()?.filter(|(event, _)| *event != Event::MappingEnd) {
            let key: Rc<str> = match event {
                Event::Scalar(text, ..) => text.into(),
                Event::Alias(_) => return stop(&place.on_line(line), "a key cannot be an alias"),
                _ => return stop(&place.on_line(line), "a key has to be a word"),
            };
            let Some((event, _)) = self.next()? else { break };
            let node = self.node(event, place.step(Name::Key(key.clone()), line), depth + 1)?;
            match (&*key, &node.value) {
                ("<<", Value::Map(_)) => merged.push(node),
                ("<<", Value::List(list)) => merged.extend(list.iter().cloned()),
                ("<<", _) => {
                    let what = "'<<' takes a map, or a list of maps";
                    let help = "write <<: *NAME, with &NAME where the map stands";
                    self.findings.add(Kind::WrongType, &node.place, what, help);
                }
                _ if keys.insert(key.clone()) => entries.push((key, node)),
                _ => {
                    let what = format!("'{key}' is a duplicate key");
                    let help = "merge both under one key, since YAML keeps only one of them";
                    self.findings.add(Kind::DuplicateKey, &node.place, what, help);
                }
            }
        }
        for (key, node) in merged.iter().flat_map(Node::entries) {
            self.count(place)?;
            if keys.insert(key.clone()) {
                entries.push((key.clone(), node.clone()));
            }
        }
        Ok(Value::Map(Rc::new(entries)))
    }

    fn scalar(&mut self, text: &str, style: ScalarStyle, place: &Place) -> Value {
        if style == ScalarStyle::Plain {
            match text {
                "" | "~" | "null" | "Null" | "NULL" => return Value::Null,
                "True" | "TRUE" => return Value::Text("true".into()),
                "False" | "FALSE" => return Value::Text("false".into()),
                _ => {}
            }
        }
        Value::Text(self.variables.fill(text, place, self.findings).into())
    }

    /// What a tag says; those of YAML itself say nothing new of a text.
    fn merge(&mut self, tag: Option<&Tag>, place: &Place) -> Merge {
        let tag = tag.filter(|it| it.is_custom()).map(ToString::to_string);
        match tag.as_deref() {
            Some("!reset") => return Merge::Remove,
            Some("!override") => return Merge::Replace,
            None | Some("!") => {}
            Some(tag) => {
                let what = format!("the tag {tag} is not supported and means nothing here");
                let help = "the supported tags are !reset and !override";
                self.findings.add(Kind::BadValue, place, what, help);
            }
        }
        Merge::Add
    }

    fn count(&mut self, place: &Place) -> Result<(), Stop> {
        self.values += 1;
        match self.values > VALUES {
            true => stop(place, format!("more than {VALUES} values")),
            false => Ok(()),
        }
    }
}
