//! The kinds of plain values in a stack file, and how each is read into a spec and exported from one.

use bulkhead_proto::limits;
use serde_json::{Value, json};

use super::key::Reader;
use super::model::Texts;
use super::yaml::Node;
use crate::field::{UPDATE_ORDER, Words};
use crate::quantity::{above_0, cpus, millis, size};
use crate::service::value::ratio;

/// Where something has a value.
type Place<T, V> = fn(&mut T) -> &mut V;

/// A value by its kind, with its place. What a spec has as 0, or empty, is not written: it is the default.
pub(super) enum Field<T: 'static> {
    Text(Place<T, String>),
    Texts(Place<T, Vec<String>>),
    /// Names with texts, beside those that are there.
    Pairs(Place<T, Texts>),
    Truth(Place<T, bool>),
    Number(Place<T, u32>),
    /// A bound. -1 is Docker's word for none; the cluster's own holds then.
    Bound(Place<T, u32>),
    /// Replicas, of which 0 stands for all.
    AtOnce(Place<T, u32>),
    /// A share, in thousandths.
    Ratio(Place<T, u32>),
    /// Processors, in thousandths.
    Cpus(Place<T, u64>),
    /// In bytes.
    Size(Place<T, u64>),
    /// In milliseconds.
    Time(Place<T, u64>),
    /// The same where 0 stands for the usual time: who says none means none.
    UsualTime(Place<T, u64>),
    /// One of several words.
    Word(Words, Place<T, i32>),
    /// Whether the new task comes before the old one goes.
    Order(Place<T, bool>),
    /// A value that has no place in a spec, and is only shown as this function reads it.
    Shown(fn(&mut Reader<'_>, &Node) -> Value),
}

impl<T> Field<T> {
    /// Reads it. The answer is what `stack config` shows. What cannot be read leaves the place as it is: asking for it may already fill in a default.
    pub(super) fn read(&self, it: &mut Reader<'_>, node: &Node, to: &mut T) -> Option<Value> {
        Some(match self {
            Self::Text(place) => put(it.text(node)?, place(to)),
            Self::Texts(place) => put(it.plain_texts(node), place(to)),
            Self::Pairs(place) => {
                place(to).extend(it.plain_pairs(node));
                json!(place(to))
            }
            Self::Truth(place) => put(it.truth(node)?, place(to)),
            Self::Bound(_) if node.text() == Some("-1") => return None,
            Self::Number(place) | Self::Bound(place) => put(it.number(node)?, place(to)),
            Self::AtOnce(place) => {
                let number = it.number(node)?;
                *place(to) = if number == 0 { limits::REPLICAS } else { number };
                number.into()
            }
            Self::Ratio(place) => {
                *place(to) = it.parse(node, "a number from 0 to 1", |it| ratio(it).ok())?;
                it.text(node)?.into()
            }
            Self::Cpus(place) => {
                *place(to) = it.quantity(node, cpus)?;
                processors(*place(to))
            }
            Self::Size(place) => put(it.quantity(node, size)?, place(to)),
            Self::Time(place) => put(it.quantity(node, millis)?, place(to)),
            Self::UsualTime(place) => {
                let time = it.quantity(node, millis)?;
                *place(to) = time.max(1);
                time.into()
            }
            Self::Word(words, place) => {
                *place(to) = it.one_of(node, *words)?;
                words.word(*place(to)).into()
            }
            Self::Order(place) => {
                let order = it.one_of(node, UPDATE_ORDER)?;
                *place(to) = order != 0;
                UPDATE_ORDER.word(order).into()
            }
            Self::Shown(read) => read(it, node),
        })
    }

    /// What `stack config` calls it, where a stack file has it under this name.
    pub(super) fn shown(&self, name: &str) -> String {
        let name = name.trim_start_matches("x-").replace('-', "_");
        match self {
            Self::Time(_) | Self::UsualTime(_) if name == "stop_grace_period" => "stop_grace_ms".to_owned(),
            Self::Time(_) | Self::UsualTime(_) => name + "_ms",
            _ => name,
        }
    }

    /// As a stack file says it; null where it is the default.
    pub(super) fn written(&self, of: &mut T) -> Value {
        match self {
            Self::Text(place) => place(of).as_str().into(),
            Self::Texts(place) => place(of).as_slice().into(),
            Self::Pairs(place) => json!(place(of)),
            Self::Truth(place) => place(of).then_some(true).into(),
            Self::AtOnce(place) if *place(of) == limits::REPLICAS => 0.into(),
            Self::Number(place) | Self::Bound(place) | Self::AtOnce(place) => above_0(*place(of)).into(),
            Self::Ratio(place) => above_0(*place(of)).map(thousandths).into(),
            Self::Cpus(place) => above_0(*place(of)).map(|it| thousandths(it).to_string()).into(),
            Self::Size(place) => above_0(*place(of)).map(|it| format!("{it}b")).into(),
            Self::Time(place) | Self::UsualTime(place) => {
                above_0(*place(of)).map(|it| format!("{it}ms")).into()
            }
            Self::Word(words, place) => (*place(of) != 0).then(|| words.word(*place(of))).into(),
            Self::Order(place) => place(of).then(|| UPDATE_ORDER.word(1)).into(),
            Self::Shown(_) => Value::Null,
        }
    }
}

/// Stores a value, and returns it as it is shown. The value comes first, so that one that cannot be read never asks for its place.
fn put<V: Clone + Into<Value>>(value: V, place: &mut V) -> Value {
    place.clone_from(&value);
    value.into()
}

#[allow(clippy::cast_precision_loss, reason = "the number of CPUs is too large")]
fn thousandths(number: u64) -> f64 {
    number as f64 / 1_000.0
}

/// A number of processors, whole if it can be.
fn processors(thousandths: u64) -> Value {
    match thousandths % 1_000 {
        0 => (thousandths / 1_000).into(),
        _ => self::thousandths(thousandths).into(),
    }
}
