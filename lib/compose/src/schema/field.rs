//! The types of simple values in a stack file, and how each is read into a spec and exported from one.

use bulkhead_proto::limits;
use serde_json::{Value, json};

use crate::model::StringMap;
use crate::schema::reader::StackFileReader;
use crate::syntax::yaml::YamlNode;
use crate::value::keyword::{KeywordToEnumMap, UPDATE_ORDER};
use crate::value::quantity::{cpus, millis, nonzero, size};
use crate::value::service::ratio;

/// Accessor for the field of `T` that stores a value.
type FieldAccessor<T, V> = fn(&mut T) -> &mut V;

/// The type of a stack file value, with the accessor for the field of `T` that stores the value. Zero and empty values
/// are defaults and are not exported.
pub(crate) enum ComposeSchemaField<T: 'static> {
    Text(FieldAccessor<T, String>),
    Texts(FieldAccessor<T, Vec<String>>),
    /// Key-value pairs, merged into the existing ones.
    Pairs(FieldAccessor<T, StringMap>),
    Bool(FieldAccessor<T, bool>),
    Number(FieldAccessor<T, u32>),
    /// A numeric limit, such as a process limit. Docker's -1 (unlimited) leaves the cluster's own limit in
    /// effect.
    Limit(FieldAccessor<T, u32>),
    /// A number of replicas, where 0 means all.
    Parallelism(FieldAccessor<T, u32>),
    /// A ratio, in thousandths.
    Ratio(FieldAccessor<T, u32>),
    /// CPUs, in thousandths.
    Cpus(FieldAccessor<T, u64>),
    /// A size, in bytes.
    Size(FieldAccessor<T, u64>),
    /// A duration, in milliseconds.
    Time(FieldAccessor<T, u64>),
    /// A duration for which the spec uses 0 to mean "default". An explicit 0 in the stack file is stored as 1
    /// ms.
    DefaultedTime(FieldAccessor<T, u64>),
    /// One of several keywords.
    Word(KeywordToEnumMap, FieldAccessor<T, i32>),
    /// Whether the new task starts before the old one stops.
    Order(FieldAccessor<T, bool>),
}

impl<T> ComposeSchemaField<T> {
    /// Parses a stack file value into a field of `to`, and returns the JSON that `stack config` shows. If the
    /// value is invalid, the field's accessor is not called, because the accessor may fill in a default.
    pub(crate) fn read(
        &self,
        reader: &mut StackFileReader<'_>,
        node: &YamlNode,
        to: &mut T,
    ) -> Option<Value> {
        Some(match self {
            Self::Text(accessor) => put(reader.text(node)?, accessor(to)),
            Self::Texts(accessor) => put(reader.plain_texts(node), accessor(to)),
            Self::Pairs(accessor) => {
                accessor(to).extend(reader.plain_pairs(node));
                json!(accessor(to))
            }
            Self::Bool(accessor) => put(reader.boolean(node)?, accessor(to)),
            Self::Limit(_) if node.text() == Some("-1") => return None,
            Self::Number(accessor) | Self::Limit(accessor) => put(reader.number(node)?, accessor(to)),
            Self::Parallelism(accessor) => {
                let number = reader.number(node)?;
                *accessor(to) = if number == 0 { limits::MAX_REPLICAS } else { number };
                number.into()
            }
            Self::Ratio(accessor) => {
                *accessor(to) = reader.parse(node, "a number from 0 to 1", |text| ratio(text).ok())?;
                reader.text(node)?.into()
            }
            Self::Cpus(accessor) => {
                *accessor(to) = reader.quantity(node, cpus)?;
                cpus_json(*accessor(to))
            }
            Self::Size(accessor) => put(reader.quantity(node, size)?, accessor(to)),
            Self::Time(accessor) => put(reader.quantity(node, millis)?, accessor(to)),
            Self::DefaultedTime(accessor) => {
                let time = reader.quantity(node, millis)?;
                *accessor(to) = time.max(1);
                time.into()
            }
            Self::Word(words, accessor) => {
                *accessor(to) = reader.one_of(node, *words)?;
                words.word(*accessor(to)).into()
            }
            Self::Order(accessor) => {
                let order = reader.one_of(node, UPDATE_ORDER)?;
                *accessor(to) = order != 0;
                UPDATE_ORDER.word(order).into()
            }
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
            Self::Text(accessor) => accessor(of).as_str().into(),
            Self::Texts(accessor) => accessor(of).as_slice().into(),
            Self::Pairs(accessor) => json!(accessor(of)),
            Self::Bool(accessor) => accessor(of).then_some(true).into(),
            Self::Parallelism(accessor) if *accessor(of) == limits::MAX_REPLICAS => 0.into(),
            Self::Number(accessor) | Self::Limit(accessor) | Self::Parallelism(accessor) => {
                nonzero(*accessor(of)).into()
            }
            Self::Ratio(accessor) => nonzero(*accessor(of)).map(thousandths).into(),
            Self::Cpus(accessor) => nonzero(*accessor(of))
                .map(|cpu_millis| thousandths(cpu_millis).to_string())
                .into(),
            Self::Size(accessor) => nonzero(*accessor(of)).map(|bytes| format!("{bytes}b")).into(),
            Self::Time(accessor) | Self::DefaultedTime(accessor) => {
                nonzero(*accessor(of)).map(|ms| format!("{ms}ms")).into()
            }
            Self::Word(words, accessor) => (*accessor(of) != 0).then(|| words.word(*accessor(of))).into(),
            Self::Order(accessor) => accessor(of).then(|| UPDATE_ORDER.word(1)).into(),
        }
    }
}

/// Stores `value` in the field that `accessor` selects, and returns the value as JSON. `value` is the first
/// argument, so that a caller's parse error returns early, before the accessor is evaluated.
fn put<V: Clone + Into<Value>>(value: V, accessor: &mut V) -> Value {
    accessor.clone_from(&value);
    value.into()
}

#[allow(clippy::cast_precision_loss, reason = "the number of CPUs is too large")]
fn thousandths(number: u64) -> f64 {
    number as f64 / 1_000.0
}

/// Converts thousandths of a CPU to a JSON number, as an integer if possible.
pub(super) fn cpus_json(thousandths: u64) -> Value {
    match thousandths % 1_000 {
        0 => (thousandths / 1_000).into(),
        _ => self::thousandths(thousandths).into(),
    }
}
