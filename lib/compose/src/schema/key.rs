//! The tables that define the keys of a stack file. An entry specifies whether its key is supported, how it
//! is read, and which field of the spec it sets. `stack export` and the documentation use the same tables.

use serde_json::{Map, Value as Json};

use crate::finding::StackFileFindingKind;
use crate::json::without_empty;
use crate::location::SourceLocation;
use crate::schema::deploy::RESTART;
use crate::schema::field::ComposeSchemaField;
use crate::schema::reader::StackFileReader;
use crate::schema::resource::VOLUME;
use crate::schema::service::{HEALTH, SERVICE};
use crate::syntax::yaml::{YamlNode, YamlValue};
use crate::value::quantity;

/// The level of support for a key. No level accepts a key and ignores it silently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ComposeKeySupportLevel {
    /// The key is fully supported.
    Supported,
    /// The key requests something that the sandbox denies.
    Denied,
    /// The key cannot change how the application behaves here. It is ignored with a warning that needs no action.
    IgnoredWithWarning,
    /// The key has no equivalent, and using it is an error.
    Unsupported,
}

/// A function that reads a key's value into a `T`.
type ReadValueFn<T> = fn(&mut StackFileReader<'_>, &YamlNode, &mut T);

/// A key of a YAML map that is read into a `T`.
///
/// If a method follows the constructor, the compiler needs to be told `T` for the closures:
/// `SchemaKey::<ServiceBuilder>::field(…).note(…)`.
pub(crate) struct SchemaKey<T: 'static> {
    /// The key's name. Several keys with the same handling are separated by spaces.
    pub(crate) names: &'static str,
    pub(crate) support: ComposeKeySupportLevel,
    /// An explanation of the stack file key, used in warnings and in the documentation.
    pub(crate) note: &'static str,
    handler: ComposeKeyHandler<T>,
    export: Option<fn(&mut T) -> Json>,
}

enum ComposeKeyHandler<T: 'static> {
    Unread,
    Custom(ReadValueFn<T>),
    Field(ComposeSchemaField<T>),
    /// An alias for another key of the same YAML map. The `note` field names that key. If a file has both
    /// keys, the alias is ignored.
    Alias,
}

impl<T> SchemaKey<T> {
    const fn new(names: &'static str, how: ComposeKeyHandler<T>) -> Self {
        Self {
            names,
            support: ComposeKeySupportLevel::Supported,
            note: "",
            handler: how,
            export: None,
        }
    }

    /// Defines a stack file key whose value is stored directly in one field. Such a key needs no other code
    /// for parsing, `stack config` or `stack export`.
    pub(crate) const fn field(name: &'static str, field: ComposeSchemaField<T>) -> Self {
        Self::new(name, ComposeKeyHandler::Field(field))
    }

    /// Defines a stack file key that the function `read` parses and records for the output of `stack config`.
    pub(crate) const fn custom(names: &'static str, read: ReadValueFn<T>) -> Self {
        Self::new(names, ComposeKeyHandler::Custom(read))
    }

    /// Defines a stack file key that is accepted but has no parser of its own. The key is either parsed
    /// elsewhere or ignored.
    pub(crate) const fn unread(names: &'static str) -> Self {
        Self::new(names, ComposeKeyHandler::Unread)
    }

    /// Defines a stack file key that is an alias of another key. The note must be "as " followed by the path
    /// of that key.
    pub(crate) const fn alias(name: &'static str, note: &'static str) -> Self {
        Self::new(name, ComposeKeyHandler::Alias).note(note)
    }

    /// Sets the function that `stack export` uses for the key. Null and empty values are omitted.
    pub(crate) const fn export(mut self, write: fn(&mut T) -> Json) -> Self {
        self.export = Some(write);
        self
    }

    const fn with(self, support: ComposeKeySupportLevel, note: &'static str) -> Self {
        Self {
            support,
            note,
            ..self
        }
    }

    pub(crate) const fn note(self, note: &'static str) -> Self {
        self.with(ComposeKeySupportLevel::Supported, note)
    }

    pub(crate) const fn denied(self, note: &'static str) -> Self {
        self.with(ComposeKeySupportLevel::Denied, note)
    }

    pub(crate) const fn ignored_with_warning(self, note: &'static str) -> Self {
        self.with(ComposeKeySupportLevel::IgnoredWithWarning, note)
    }

    pub(crate) const fn unsupported(self, note: &'static str) -> Self {
        self.with(ComposeKeySupportLevel::Unsupported, note)
    }
}

/// Converts the value `of` to a YAML map for `stack export`, with the given keys.
pub(crate) fn exported<T>(keys: &[SchemaKey<T>], of: &mut T) -> Json {
    let entry = |key: &SchemaKey<T>| match (key.export, &key.handler) {
        (Some(write), _) => (key.names, write(of)),
        (None, ComposeKeyHandler::Field(field)) => (key.names, field.export(of)),
        (None, _) => (key.names, Json::Null),
    };
    without_empty(keys.iter().map(entry).collect())
}

/// Returns whether two values of the key `name` are equal, such as `1g` and `1024m`.
fn is_same_quantity(name: &str, first: &str, second: &str) -> bool {
    let parse = |text: &str| match name {
        "cpus" => quantity::cpus(text).ok(),
        _ => quantity::size(text).ok(),
    };
    first == second || parse(first).is_some_and(|number| Some(number) == parse(second))
}

impl StackFileReader<'_> {
    /// Reads the keys of a YAML map, in the order in which `keys` lists them. If two keys set the same field,
    /// the key that is listed later takes precedence.
    pub(crate) fn fields<T>(&mut self, node: &YamlNode, keys: &[SchemaKey<T>], into: &mut T) {
        let names = || keys.iter().flat_map(|key| key.names.split(' '));
        if !matches!(node.value, YamlValue::Map(_) | YamlValue::Null) {
            let known: Vec<&str> = names().take(4).collect();
            return self.wrong_type(
                node,
                "a map",
                &format!("expected keys such as {} …", known.join(", ")),
            );
        }
        let mut known = Vec::new();
        for (name, value) in node.entries() {
            let has_name = |key: &SchemaKey<T>| key.names.split(' ').any(|candidate| *candidate == **name);
            match keys.iter().position(has_name) {
                Some(at) => known.push((at, &**name, value)),
                None if name.starts_with("x-") => self.check_extension(&value.location, name, names()),
                None => self.unknown(&value.location, name, names()),
            }
        }
        known.sort_by_key(|(at, ..)| *at);
        for (at, name, value) in known {
            let key = &keys[at];
            self.report_support(key, name, &value.location);
            match &key.handler {
                ComposeKeyHandler::Unread => {}
                ComposeKeyHandler::Custom(read) => read(self, value, into),
                ComposeKeyHandler::Field(field) => {
                    let shown = field.read(self, value, into);
                    self.show(&field.display_key(name), shown);
                }
                ComposeKeyHandler::Alias => {
                    let path: Vec<&str> = key.note.trim_start_matches("as ").split('.').collect();
                    let other = path.iter().try_fold(node, |map, name| map.get(name));
                    if let Some((text, other)) = value.text().zip(other.and_then(YamlNode::text))
                        && !is_same_quantity(name, text, other)
                    {
                        let what = format!("{name} is {text}, but {} is {other}", path.join("."));
                        self.bad_value(&value.location, what, "remove one of them");
                    }
                    self.fields(&value.nested_under(&path), keys, into);
                }
            }
        }
    }

    /// Reports a stack file key that Bulkhead does not fully support.
    fn report_support<T>(&mut self, key: &SchemaKey<T>, name: &str, location: &SourceLocation) {
        let note = key.note;
        match key.support {
            ComposeKeySupportLevel::Supported | ComposeKeySupportLevel::Denied => {}
            ComposeKeySupportLevel::IgnoredWithWarning => self.add(
                StackFileFindingKind::Ignored,
                location,
                format!("{name} has no effect"),
                note,
            ),
            ComposeKeySupportLevel::Unsupported => self.add(
                StackFileFindingKind::Unsupported,
                location,
                format!("{name} is not supported"),
                note,
            ),
        }
    }

    /// Reads a nested section of a service's definition, which `stack config` prints under `name`.
    pub(crate) fn part<T>(&mut self, name: &str, node: &YamlNode, keys: &[SchemaKey<T>], into: &mut T) {
        let known = match self.service.shown.remove(name) {
            Some(Json::Object(known)) => known,
            _ => Map::new(),
        };
        let whole = std::mem::replace(&mut self.service.shown, known);
        self.fields(node, keys, into);
        let part = std::mem::replace(&mut self.service.shown, whole);
        self.show(name, part);
    }

    /// Reads a YAML map into a value that starts as `defaults`. The keys are not recorded for the output of
    /// `stack config`.
    pub(crate) fn item<T>(&mut self, node: &YamlNode, keys: &[SchemaKey<T>], mut defaults: T) -> T {
        let whole = std::mem::take(&mut self.service.shown);
        self.fields(node, keys, &mut defaults);
        self.service.shown = whole;
        defaults
    }

    /// Rejects a custom `x-` key that resembles a `known` key, or that belongs elsewhere. Those at the top level hold YAML anchors.
    fn check_extension(
        &mut self,
        location: &SourceLocation,
        name: &str,
        mut known: impl Iterator<Item = &'static str>,
    ) {
        let near = known.find(|key| key.starts_with("x-") && is_near_miss(key, name));
        let help = match (near, section_of(name)) {
            (Some(near), _) => format!("did you mean {near}? If not, rename the key"),
            (None, Some(section)) if location.key().starts_with("services.") => {
                format!("move it directly under {section}")
            }
            _ => return,
        };
        let what = format!("unknown key '{name}'");
        self.add(StackFileFindingKind::UnknownKey, location, what, help);
    }

    fn unknown(&mut self, location: &SourceLocation, name: &str, known: impl Iterator<Item = &'static str>) {
        let help = match closest_key(name, known) {
            Some(near) => format!("did you mean {near}?"),
            None => "correct or remove the key; custom keys must start with 'x-'".to_owned(),
        };
        let what = format!("unknown key '{name}'");
        self.add(StackFileFindingKind::UnknownKey, location, what, help);
    }
}

/// Returns whether `name` is probably meant to be the `x-` key `key`. A volume whose key is ignored seems to work until its data is
/// needed, so more names count for those keys.
fn is_near_miss(key: &str, name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let distance = strsim::osa_distance(key, &name);
    let has_word = || name.contains(key.trim_start_matches("x-").trim_end_matches('s'));
    distance <= 1 || (is_volume_key(key) && (distance <= key.len() / 4 || has_word()))
}

fn is_volume_key(name: &str) -> bool {
    VOLUME.iter().any(|key| key.names == name)
}

/// Returns the section in which the `x-` key `name` has a meaning.
fn section_of(name: &str) -> Option<&'static str> {
    if SERVICE.iter().any(|key| key.names == name) {
        Some("the service")
    } else if is_volume_key(name) {
        Some("the volume's definition in the top-level volumes")
    } else if HEALTH.iter().any(|key| key.names == name) {
        Some("healthcheck")
    } else {
        RESTART
            .iter()
            .any(|key| key.names == name)
            .then_some("deploy.restart_policy")
    }
}

/// Returns the known key of which `name` is probably a misspelling.
pub(crate) fn closest_key<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let distances = known.map(|candidate| (strsim::osa_distance(candidate, name), candidate));
    let (distance, candidate) = distances.min()?;
    (distance <= 1 + candidate.len() / 4).then_some(candidate)
}
