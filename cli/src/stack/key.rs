//! The tables that define the keys of a stack file. An entry says whether its key is supported, how it is
//! read, and which field of the spec it sets. `stack export` and the documentation use the same tables.

use std::path::Path;
use std::rc::Rc;

use serde_json::{Map, Value as Json};

use super::field::Field;
use super::finding::{Findings, Kind};
use super::merge::keyed;
use super::model::{Service, Texts};
use super::variables::Variables;
use super::yaml::{Node, Place, Value};
use crate::field::Words;
use crate::refusal::Refusal;

/// What becomes of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// The cluster does what it says.
    Honoured,
    /// It is read and shown, and this version does something else, which is said.
    Later,
    /// It asks for what a sandbox keeps away.
    Refused,
    /// It has no effect, which is said.
    Reported,
    /// It has no effect, and nobody misses one.
    Accepted,
    /// There is nothing like it here.
    Unsupported,
}

/// A name with its value, if it has one, and where it is written.
pub(super) type Pair = (String, Option<String>, Place);

/// How the value of a key is read into something.
type Read<T> = fn(&mut Reader<'_>, &Node, &mut T);

/// A key that can stand in some map, which is read into a `T`.
///
/// Where a method follows the constructor, the compiler needs to be told `T` for the closures: `Key::<Draft>::field(…).note(…)`.
pub(super) struct Key<T: 'static> {
    /// Several that are alike stand in one entry, with blanks between.
    pub(super) names: &'static str,
    pub(super) fate: Fate,
    /// What to know about it: for people whose file has it, and for the documentation.
    pub(super) note: &'static str,
    how: How<T>,
    export: Option<fn(&mut T) -> Json>,
}

enum How<T: 'static> {
    Unread,
    Custom(Read<T>),
    Field(Field<T>),
    /// As another key of the same map, which its note names. If the file has both, the other key counts.
    Same,
}

impl<T> Key<T> {
    const fn new(names: &'static str, how: How<T>) -> Self {
        Self {
            names,
            fate: Fate::Honoured,
            note: "",
            how,
            export: None,
        }
    }

    /// A key whose value a spec has as it is. That is all that reading, `stack config` and `stack export` need to know.
    pub(super) const fn field(name: &'static str, field: Field<T>) -> Self {
        Self::new(name, How::Field(field))
    }

    /// A key that a function reads and shows.
    pub(super) const fn custom(names: &'static str, read: Read<T>) -> Self {
        Self::new(names, How::Custom(read))
    }

    /// A key whose value is not read with the others of its map: either elsewhere, or not at all.
    pub(super) const fn unread(names: &'static str) -> Self {
        Self::new(names, How::Unread)
    }

    /// Another way to write a key. The note is "as " and the path of that key.
    pub(super) const fn same(name: &'static str, note: &'static str) -> Self {
        Self::new(name, How::Same).note(note)
    }

    /// Says what `stack export` writes for the key. Null and empty values are left out.
    pub(super) const fn export(mut self, write: fn(&mut T) -> Json) -> Self {
        self.export = Some(write);
        self
    }

    const fn with(self, fate: Fate, note: &'static str) -> Self {
        Self { fate, note, ..self }
    }

    pub(super) const fn note(self, note: &'static str) -> Self {
        self.with(Fate::Honoured, note)
    }

    pub(super) const fn later(self, note: &'static str) -> Self {
        self.with(Fate::Later, note)
    }

    pub(super) const fn refused(self, note: &'static str) -> Self {
        self.with(Fate::Refused, note)
    }

    pub(super) const fn reported(self, note: &'static str) -> Self {
        self.with(Fate::Reported, note)
    }

    pub(super) const fn accepted(self, note: &'static str) -> Self {
        self.with(Fate::Accepted, note)
    }

    pub(super) const fn unsupported(self, note: &'static str) -> Self {
        self.with(Fate::Unsupported, note)
    }
}

/// The map of a stack file that says with these keys what `of` has.
pub(super) fn exported<T>(keys: &[Key<T>], of: &mut T) -> Json {
    let entry = |key: &Key<T>| match (key.export, &key.how) {
        (Some(write), _) => (key.names, write(of)),
        (None, How::Field(field)) => (key.names, field.written(of)),
        (None, _) => (key.names, Json::Null),
    };
    without_empty(keys.iter().map(entry).collect())
}

/// A map without its entries that are null or empty.
pub(crate) fn without_empty(mut map: Json) -> Json {
    if let Json::Object(entries) = &mut map {
        entries.retain(|_, value| !is_empty(value) && *value != "");
    }
    map
}

/// Whether a value is null, or a list or map without entries.
pub(super) fn is_empty(value: &Json) -> bool {
    value.is_null()
        || value.as_array().is_some_and(Vec::is_empty)
        || value.as_object().is_some_and(Map::is_empty)
}

/// What reading needs to know, and where everything goes that is no part of a spec.
pub(super) struct Reader<'a> {
    pub(super) findings: Findings,
    pub(super) variables: &'a Variables,
    /// The stack file's folder.
    pub(super) folder: &'a Path,
    /// The service that is being read, but for its spec: what `stack config` shows of it, its notes and its mistakes.
    pub(super) service: Service,
    /// The names that services refer to, each with the kind of finding that it is if the file does not define it.
    pub(super) references: Vec<(Kind, String, Place)>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(findings: Findings, variables: &'a Variables, folder: &'a Path) -> Self {
        Self {
            findings,
            variables,
            folder,
            service: Service::default(),
            references: Vec::new(),
        }
    }

    /// Reads a map by its keys, in the order of their table: of two that say the same, the one that counts stands behind the other.
    pub(super) fn fields<T>(&mut self, node: &Node, keys: &[Key<T>], into: &mut T) {
        let names = || keys.iter().flat_map(|key| key.names.split(' '));
        if !matches!(node.value, Value::Map(_) | Value::Null) {
            let known: Vec<&str> = names().take(4).collect();
            return self.wrong(node, "a map", &format!("its keys are {} …", known.join(", ")));
        }
        let mut known = Vec::new();
        for (name, value) in node.entries() {
            let has_name = |key: &Key<T>| key.names.split(' ').any(|it| *it == **name);
            match keys.iter().position(has_name) {
                Some(at) => known.push((at, &**name, value)),
                None if name.starts_with("x-") => {}
                None => self.unknown(&value.place, name, names()),
            }
        }
        known.sort_by_key(|(at, ..)| *at);
        for (at, name, value) in known {
            let key = &keys[at];
            self.say(key, name, &value.place);
            match &key.how {
                How::Unread => {}
                How::Custom(read) => read(self, value, into),
                How::Field(field) => {
                    let shown = field.read(self, value, into);
                    self.show(&field.shown(name), shown);
                }
                How::Same => {
                    let path: Vec<&str> = key.note.trim_start_matches("as ").split('.').collect();
                    self.fields(&value.below(&path), keys, into);
                }
            }
        }
    }

    /// Says what becomes of a key, where that is not what its author means.
    fn say<T>(&mut self, key: &Key<T>, name: &str, place: &Place) {
        let note = key.note;
        match key.fate {
            Fate::Honoured | Fate::Refused | Fate::Accepted => {}
            Fate::Later => self.note(format!("'{name}' has no effect: {note}")),
            Fate::Reported => self.add(Kind::Ignored, place, format!("{name} has no effect"), note),
            Fate::Unsupported => self.add(Kind::Unsupported, place, format!("there is no {name} here"), note),
        }
    }

    /// Reads a part of a service, which is shown under this name.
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

    /// Reads a map over its defaults, and shows nothing of it.
    pub(super) fn item<T>(&mut self, node: &Node, keys: &[Key<T>], mut defaults: T) -> T {
        let whole = std::mem::take(&mut self.service.shown);
        self.fields(node, keys, &mut defaults);
        self.service.shown = whole;
        defaults
    }

    /// Shows a value, unless it is null or an empty list or map.
    pub(super) fn show(&mut self, name: &str, value: impl Into<Json>) {
        let value = value.into();
        if !is_empty(&value) {
            self.service.shown.insert(name.to_owned(), value);
        }
    }

    /// Notes that the cluster does otherwise than the service asks for.
    pub(super) fn note(&mut self, note: impl Into<String>) {
        self.service.notes.push(note.into());
    }

    /// Notes why the service cannot be deployed, though the file is good.
    pub(super) fn mistake(&mut self, why: impl Into<String>) {
        self.service.mistakes.push(why.into());
    }

    pub(super) fn refer(&mut self, undefined: Kind, name: &str, place: &Place) {
        self.references.push((undefined, name.to_owned(), place.clone()));
    }

    /// Adds a finding.
    pub(super) fn add(
        &mut self,
        kind: Kind,
        place: &Place,
        what: impl Into<String>,
        help: impl Into<String>,
    ) {
        self.findings.add(kind, place, what, help);
    }

    fn unknown(&mut self, place: &Place, name: &str, known: impl Iterator<Item = &'static str>) {
        let near = known.map(|it| (strsim::osa_distance(it, name), it)).min();
        let near = near.filter(|(distance, it)| *distance <= 1 + it.len() / 4);
        let help = match near {
            Some((_, near)) => format!("did you mean {near}?"),
            None => "correct or remove it; keys of your own begin with 'x-'".to_owned(),
        };
        let what = format!("there is no key '{name}' here");
        self.add(Kind::UnknownKey, place, what, help);
    }

    /// Says that another kind of value is due.
    pub(super) fn wrong(&mut self, node: &Node, due: &str, help: &str) {
        let is = match node.value {
            Value::Null => "nothing",
            Value::Text(_) => "a text",
            Value::List(_) => "a list",
            Value::Map(_) => "a map",
        };
        let what = format!("{due} is expected here, but this is {is}");
        self.add(Kind::WrongType, &node.place, what, help);
    }

    pub(super) fn bad(&mut self, place: &Place, what: impl Into<String>, help: impl Into<String>) {
        self.add(Kind::BadValue, place, what, help);
    }

    /// The items of a list; anything else is a finding.
    pub(super) fn items<'n>(&mut self, node: &'n Node, help: &str) -> &'n [Node] {
        if let Value::Text(_) | Value::Map(_) = node.value {
            self.wrong(node, "a list", help);
        }
        node.items()
    }

    /// The entries of a map; anything else is a finding.
    pub(super) fn entries<'n>(&mut self, node: &'n Node) -> &'n [(Rc<str>, Node)] {
        if let Value::Text(_) | Value::List(_) = node.value {
            self.wrong(node, "a map", "write NAME: and what belongs to it below");
        }
        node.entries()
    }

    /// A map, or a list of names, which is another way to write one; anything else is a finding.
    pub(super) fn named(&mut self, node: &Node, help: &str) -> Node {
        if let Value::Text(_) = node.value {
            self.wrong(node, "a list", help);
        }
        keyed(node)
    }

    /// A text, number or truth value; nothing where nothing is written.
    pub(super) fn text(&mut self, node: &Node) -> Option<String> {
        if let Value::List(_) | Value::Map(_) = node.value {
            self.wrong(node, "a text", "write one value");
        }
        node.text().map(str::to_owned)
    }

    /// A text that is read further; where it cannot be, that is a finding.
    pub(super) fn parse<T>(
        &mut self,
        node: &Node,
        due: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let text = self.text(node)?;
        let parsed = parse(text.trim());
        if parsed.is_none() {
            let (what, help) = (format!("'{text}' is not {due}"), format!("write {due}"));
            self.bad(&node.place, what, help);
        }
        parsed
    }

    /// A size, a time or the like.
    pub(super) fn quantity(&mut self, node: &Node, read: fn(&str) -> Result<u64, Refusal>) -> Option<u64> {
        let text = self.text(node)?;
        let wrong = |refusal: Refusal| self.bad(&node.place, refusal.reason(), refusal.help());
        read(text.trim()).map_err(wrong).ok()
    }

    pub(super) fn number(&mut self, node: &Node) -> Option<u32> {
        self.parse(node, "a whole number", |it| it.parse().ok())
    }

    pub(super) fn truth(&mut self, node: &Node) -> Option<bool> {
        self.parse(node, "true or false", |it| match it {
            "true" | "yes" | "on" | "1" => Some(true),
            "false" | "no" | "off" | "0" => Some(false),
            _ => None,
        })
    }

    /// One of these words.
    pub(super) fn word(&mut self, node: &Node, words: &[&'static str]) -> Option<&'static str> {
        let due = format!("one of {}", words.join(", "));
        self.parse(node, &due, |it| words.iter().find(|word| **word == it).copied())
    }

    /// The same for the words of a message, as their number.
    pub(super) fn one_of(&mut self, node: &Node, words: Words) -> Option<i32> {
        self.parse(node, &words.due(), |it| words.number(it).ok())
    }

    /// A list of texts with their places; one alone is a list, too.
    pub(super) fn texts(&mut self, node: &Node) -> Vec<(Place, String)> {
        if let Value::Map(_) = node.value {
            self.wrong(node, "a list", "write each item on a line that begins with '- '");
            return Vec::new();
        }
        let one = |item: &Node| Some((item.place.clone(), self.text(item)?));
        node.one_or_more().iter().filter_map(one).collect()
    }

    /// The same without places.
    pub(super) fn plain_texts(&mut self, node: &Node) -> Vec<String> {
        self.texts(node).into_iter().map(|(_, text)| text).collect()
    }

    /// A program with its arguments: as a list, or as a shell would split it.
    pub(super) fn command(&mut self, node: &Node) -> Option<Vec<String>> {
        if matches!(node.value, Value::List(_)) {
            return Some(self.plain_texts(node));
        }
        let text = self.text(node)?;
        let words = shlex::split(&text);
        if words.is_none() {
            let help = "close the quote, or write a list: [\"program\", \"argument\"]";
            self.bad(&node.place, "a quote in the command is never closed", help);
        }
        words
    }

    /// Names with texts: a map, or a list of `NAME=value`. A value that is missing is none.
    pub(super) fn pairs(&mut self, node: &Node) -> Vec<Pair> {
        if let Value::Text(_) = node.value {
            self.wrong(node, "a map", "write NAME: value, each on a line of its own");
            return Vec::new();
        }
        for item in node.items().iter().filter(|it| it.text().is_none()) {
            self.wrong(item, "a text", "write NAME=value");
        }
        let one = |(name, node): &(Rc<str>, Node)| (name.to_string(), self.text(node), node.place.clone());
        keyed(node).entries().iter().map(one).collect()
    }

    /// [`Reader::pairs`] where a missing value is an empty one.
    pub(super) fn plain_pairs(&mut self, node: &Node) -> Texts {
        let plain = |(name, value, _): Pair| (name, value.unwrap_or_default());
        self.pairs(node).into_iter().map(plain).collect()
    }
}
