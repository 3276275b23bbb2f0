//! `object`: shows stored objects of any kind by their protobuf fields. A new kind needs no code here.

use std::sync::LazyLock;

use bulkhead_proto::object::KindOfObject;
use bulkhead_proto::wire::{self, ListRequest, Listed};
use clap::{Args, Subcommand};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Value as Field};
use serde_json::{Map, Value, json};

use crate::app::App;
use crate::events::kind;
use crate::noun::{self, Known};
use crate::output::{Filters, Listing, Row, text};
use crate::refusal::Refusal;

/// What can be done with objects of every kind.
#[derive(Debug, Subcommand)]
pub(crate) enum ObjectVerb {
    /// Lists the objects of a kind
    #[command(visible_alias = "list")]
    Ls {
        /// The kind, like network
        #[arg(value_parser = kind)]
        kind: KindOfObject,
        #[command(flatten)]
        filters: Filters,
    },
    /// Shows objects in detail
    Inspect(Objects),
    /// Removes objects that nothing uses
    #[command(visible_alias = "remove")]
    Rm(Objects),
}

/// Objects of one kind.
#[derive(Debug, Args)]
pub(crate) struct Objects {
    /// The kind, like network
    #[arg(value_parser = kind)]
    kind: KindOfObject,
    /// Names or ids; the first 12 characters of an id are enough
    #[arg(required = true)]
    objects: Vec<String>,
}

pub(crate) async fn run(verb: ObjectVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        ObjectVerb::Ls { kind, filters } => {
            let all = app.connect()?.list(ListRequest::of(kind.kind)).await?;
            let listing = Listing {
                headers: &["ID", "NAME", "CHANGED"],
                keys: &["id", "name"],
                rows: all.iter().filter_map(|it| row(app, it)).collect(),
            };
            app.list(listing, &filters)
        }
        ObjectVerb::Inspect(Objects { kind, objects }) => {
            noun::inspect_as(app, kind, &objects, async |_, _, it| {
                Ok(it.object.as_ref().map(shown))
            })
            .await
        }
        ObjectVerb::Rm(Objects { kind, objects }) => noun::rm(app, kind, &objects, false, Known::ById).await,
    }
}

fn row(app: &App<'_>, listed: &Listed) -> Option<Row> {
    let whole = listed.object.as_ref()?;
    let object = whole.object.as_ref()?;
    let id = text::id(object.id());
    let changed = object.meta().map_or(0, |meta| meta.updated_at);
    Some(Row {
        cells: vec![
            app.id_cell(&id),
            text::or_dash(object.name().unwrap_or_default()),
            text::from_now(changed),
        ],
        id,
        json: shown(whole),
    })
}

/// An object by the names that its fields have in `object.proto`; what is not set is left out.
fn shown(object: &wire::Object) -> Value {
    static ALL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(wire::DESCRIPTORS).expect("compiled with this program"));
    let described = ALL.get_message_by_name("bulkhead.v1.Object");
    let described = described.expect("object.proto has it");
    let read = DynamicMessage::decode(described, &*object.encode_to_vec()).expect("encoded just now");
    let whole = read.fields().next();
    whole.map_or(Value::Null, |(field, it)| value(&field, it))
}

fn value(field: &FieldDescriptor, it: &Field) -> Value {
    match it {
        Field::Bool(it) => json!(it),
        Field::I32(it) => json!(it),
        Field::I64(it) => json!(it),
        Field::U32(it) => json!(it),
        Field::U64(it) => json!(it),
        Field::F32(it) => json!(it),
        Field::F64(it) => json!(it),
        Field::String(it) => json!(it),
        Field::Bytes(it) => json!(text::id(it)),
        Field::EnumNumber(number) => {
            let kind = field.kind();
            let word = kind.as_enum().and_then(|it| it.get_value(*number));
            word.map_or_else(|| json!(number), |it| json!(it.name()))
        }
        Field::Message(it) => {
            let named = |(field, it): (FieldDescriptor, _)| (field.name().to_owned(), value(&field, it));
            it.fields().map(named).collect()
        }
        Field::List(all) if field.name() == "labels" => {
            let labels = all.iter().map(|it| value(field, it));
            let pair = |it: Value| Some((it["key"].as_str()?.to_owned(), it["value"].clone()));
            Value::Object(labels.filter_map(pair).collect::<Map<_, _>>())
        }
        Field::List(all) => all.iter().map(|it| value(field, it)).collect(),
        Field::Map(_) => Value::Null, // no message of ours has one
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{Label, Network, Node, Role};

    use super::*;

    #[test]
    fn every_kind_is_shown_by_its_message() {
        let label = Label {
            key: "team".into(),
            value: "web".into(),
        };
        let network = Network {
            id: vec![0; 16],
            name: "front".into(),
            labels: vec![label],
            ..Default::default()
        };
        let want = json!({ "id": "a".repeat(26), "name": "front", "labels": { "team": "web" } });
        assert_eq!(shown(&network.into_object()), want);
        let node = Node {
            role: Role::Worker.into(),
            ..Default::default()
        };
        assert_eq!(shown(&node.into_object()), json!({ "role": "ROLE_WORKER" }));
    }
}
