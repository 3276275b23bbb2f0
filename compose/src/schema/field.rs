//! The types of simple values in a stack file, and how each is read into a spec and exported from one.

use bulkhead_proto::limits;
use serde_json::{Value, json};

use crate::model::Texts;
use crate::schema::reader::Reader;
use crate::syntax::yaml::Node;
use crate::value::keyword::{EnumKeywords, UPDATE_ORDER};
use crate::value::quantity::{cpus, millis, nonzero, size};
use crate::value::service::ratio;

/// Accessor for the field of `T` that stores a value.
type FieldAccessor<T, V> = fn(&mut T) -> &mut V;

/// A value's type and its accessor. Zero and empty values are defaults and are not exported.
pub(crate) enum Field<T: 'static> {
    Text(FieldAccessor<T, String>),
    Texts(FieldAccessor<T, Vec<String>>),
    /// Key-value pairs, merged into the existing ones.
    Pairs(FieldAccessor<T, Texts>),
    Bool(FieldAccessor<T, bool>),
    Number(FieldAccessor<T, u32>),
    /// A limit. Docker's -1 (unlimited) leaves the cluster's own limit in effect.
    Limit(FieldAccessor<T, u32>),
    /// A number of replicas, where 0 means all.
    Parallelism(FieldAccessor<T, u32>),
    /// A ratio, in thousandths.
    Ratio(FieldAccessor<T, u32>),
    /// CPUs, in thousandths.
    Cpus(FieldAccessor<T, u64>),
    /// In bytes.
    Size(FieldAccessor<T, u64>),
    /// In milliseconds.
    Time(FieldAccessor<T, u64>),
    /// A duration whose stored 0 means the default, so an explicit 0 is stored as 1 ms.
    DefaultedTime(FieldAccessor<T, u64>),
    /// One of several keywords.
    Word(EnumKeywords, FieldAccessor<T, i32>),
    /// Whether the new task starts before the old one stops.
    Order(FieldAccessor<T, bool>),
    /// A value that is not stored in the spec. The function only parses it for `stack config`.
    DisplayOnly(fn(&mut Reader<'_>, &Node) -> Value),
}

impl<T> Field<T> {
    /// Reads the value into `to`, and returns what `stack config` shows. An invalid value never calls the
    /// accessor, which may fill in a default.
    pub(crate) fn read(&self, reader: &mut Reader<'_>, node: &Node, to: &mut T) -> Option<Value> {
        Some(match self {
            Self::Text(place) => put(reader.text(node)?, place(to)),
            Self::Texts(place) => put(reader.plain_texts(node), place(to)),
            Self::Pairs(place) => {
                place(to).extend(reader.plain_pairs(node));
                json!(place(to))
            }
            Self::Bool(place) => put(reader.boolean(node)?, place(to)),
            Self::Limit(_) if node.text() == Some("-1") => return None,
            Self::Number(place) | Self::Limit(place) => put(reader.number(node)?, place(to)),
            Self::Parallelism(place) => {
                let number = reader.number(node)?;
                *place(to) = if number == 0 { limits::MAX_REPLICAS } else { number };
                number.into()
            }
            Self::Ratio(place) => {
                *place(to) = reader.parse(node, "a number from 0 to 1", |text| ratio(text).ok())?;
                reader.text(node)?.into()
            }
            Self::Cpus(place) => {
                *place(to) = reader.quantity(node, cpus)?;
                cpus_json(*place(to))
            }
            Self::Size(place) => put(reader.quantity(node, size)?, place(to)),
            Self::Time(place) => put(reader.quantity(node, millis)?, place(to)),
            Self::DefaultedTime(place) => {
                let time = reader.quantity(node, millis)?;
                *place(to) = time.max(1);
                time.into()
            }
            Self::Word(words, place) => {
                *place(to) = reader.one_of(node, *words)?;
                words.word(*place(to)).into()
            }
            Self::Order(place) => {
                let order = reader.one_of(node, UPDATE_ORDER)?;
                *place(to) = order != 0;
                UPDATE_ORDER.word(order).into()
            }
            Self::DisplayOnly(read) => read(reader, node),
        })
    }

    /// Returns the key that `stack config` shows for the stack file key `name`.
    pub(crate) fn display_key(&self, name: &str) -> String {
        let name = name.trim_start_matches("x-").replace('-', "_");
        match self {
            Self::Time(_) | Self::DefaultedTime(_) if name == "stop_grace_period" => {
                "stop_grace_ms".to_owned()
            }
            Self::Time(_) | Self::DefaultedTime(_) => name + "_ms",
            _ => name,
        }
    }

    /// Returns the value in stack file syntax, or null if it is the default.
    pub(crate) fn export(&self, of: &mut T) -> Value {
        match self {
            Self::Text(place) => place(of).as_str().into(),
            Self::Texts(place) => place(of).as_slice().into(),
            Self::Pairs(place) => json!(place(of)),
            Self::Bool(place) => place(of).then_some(true).into(),
            Self::Parallelism(place) if *place(of) == limits::MAX_REPLICAS => 0.into(),
            Self::Number(place) | Self::Limit(place) | Self::Parallelism(place) => nonzero(*place(of)).into(),
            Self::Ratio(place) => nonzero(*place(of)).map(thousandths).into(),
            Self::Cpus(place) => nonzero(*place(of))
                .map(|cpu_millis| thousandths(cpu_millis).to_string())
                .into(),
            Self::Size(place) => nonzero(*place(of)).map(|bytes| format!("{bytes}b")).into(),
            Self::Time(place) | Self::DefaultedTime(place) => {
                nonzero(*place(of)).map(|ms| format!("{ms}ms")).into()
            }
            Self::Word(words, place) => (*place(of) != 0).then(|| words.word(*place(of))).into(),
            Self::Order(place) => place(of).then(|| UPDATE_ORDER.word(1)).into(),
            Self::DisplayOnly(_) => Value::Null,
        }
    }
}

/// Stores a value and returns its JSON. The value is the first argument so that a parse failure returns
/// before the accessor runs.
fn put<V: Clone + Into<Value>>(value: V, place: &mut V) -> Value {
    place.clone_from(&value);
    value.into()
}

#[allow(clippy::cast_precision_loss, reason = "the number of CPUs is too large")]
fn thousandths(number: u64) -> f64 {
    number as f64 / 1_000.0
}

/// Converts thousandths of a CPU to a JSON number, as an integer if possible.
fn cpus_json(thousandths: u64) -> Value {
    match thousandths % 1_000 {
        0 => (thousandths / 1_000).into(),
        _ => self::thousandths(thousandths).into(),
    }
}
