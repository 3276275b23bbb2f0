//! `object`: shows stored objects of any kind by their protobuf fields. A new kind needs no code here.

use std::sync::LazyLock;

use bulkhead_proto::object::ObjectKindInfo;
use bulkhead_proto::wire::{self, ListItem, ListRequest};
use clap::{Args, Subcommand};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Value as Field};
use serde_json::{Map, Value, json};

use crate::app::CliInvocation;
use crate::commands::events::kind;
use crate::error::CliError;
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text};
use crate::resource::{self, RemoveCommandOutputFormat};

/// Subcommands of `object`.
#[derive(Debug, Subcommand)]
pub(crate) enum ObjectCommand {
    /// List the objects of a kind
    #[command(visible_alias = "list")]
    Ls {
        /// The kind, like network
        #[arg(value_parser = kind)]
        kind: ObjectKindInfo,
        #[command(flatten)]
        filters: FilterArgs,
    },
    /// Show detailed information on objects
    Inspect(ObjectSelectorArgs),
    /// Remove unused objects
    #[command(visible_alias = "remove")]
    Rm(ObjectSelectorArgs),
}

/// Arguments that select cluster objects of one kind.
#[derive(Debug, Args)]
pub(crate) struct ObjectSelectorArgs {
    /// The kind, like network
    #[arg(value_parser = kind)]
    kind: ObjectKindInfo,
    /// Names or IDs; the first 12 characters of an ID are enough
    #[arg(required = true)]
    objects: Vec<String>,
}

pub(crate) async fn run(command: ObjectCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        ObjectCommand::Ls { kind, filters } => {
            let all = app.connect()?.list(ListRequest::of(kind.kind)).await?;
            let listing = OutputTable {
                headers: &["ID", "NAME", "CHANGED"],
                keys: &["id", "name"],
                rows: all.iter().filter_map(|item| row(app, item)).collect(),
            };
            app.list(listing, &filters)
        }
        ObjectCommand::Inspect(ObjectSelectorArgs { kind, objects }) => {
            resource::inspect_as(app, kind, &objects, async |_, _, item| {
                Ok(item.object.as_ref().map(object_json))
            })
            .await
        }
        ObjectCommand::Rm(ObjectSelectorArgs { kind, objects }) => {
            resource::rm(app, kind, &objects, false, RemoveCommandOutputFormat::ById).await
        }
    }
}

fn row(app: &CliInvocation<'_>, listed: &ListItem) -> Option<OutputTableRow> {
    let whole = listed.object.as_ref()?;
    let object = whole.object.as_ref()?;
    let id = text::id(object.id());
    let changed = object.meta().map_or(0, |meta| meta.updated_at);
    Some(OutputTableRow {
        cells: vec![
            app.id_cell(&id),
            text::or_dash(object.name().unwrap_or_default()),
            text::from_now(changed),
        ],
        id,
        json: object_json(whole),
    })
}

/// Converts an object to JSON with the field names of `object.proto`. Unset fields are omitted.
fn object_json(object: &wire::Object) -> Value {
    static ALL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        DescriptorPool::decode(wire::DESCRIPTORS).expect("the embedded descriptors are valid")
    });
    let described = ALL.get_message_by_name("bulkhead.v1.Object");
    let described = described.expect("object.proto defines Object");
    let read =
        DynamicMessage::decode(described, &*object.encode_to_vec()).expect("the object was just encoded");
    let whole = read.fields().next();
    whole.map_or(Value::Null, |(field, content)| value(&field, content))
}

fn value(field: &FieldDescriptor, content: &Field) -> Value {
    match content {
        Field::Bool(content) => json!(content),
        Field::I32(content) => json!(content),
        Field::I64(content) => json!(content),
        Field::U32(content) => json!(content),
        Field::U64(content) => json!(content),
        Field::F32(content) => json!(content),
        Field::F64(content) => json!(content),
        Field::String(content) => json!(content),
        Field::Bytes(content) => json!(text::id(content)),
        Field::EnumNumber(number) => {
            let kind = field.kind();
            let word = kind.as_enum().and_then(|content| content.get_value(*number));
            word.map_or_else(|| json!(number), |content| json!(content.name()))
        }
        Field::Message(content) => {
            let named =
                |(field, content): (FieldDescriptor, _)| (field.name().to_owned(), value(&field, content));
            content.fields().map(named).collect()
        }
        Field::List(all) if field.name() == "labels" => {
            let labels = all.iter().map(|content| value(field, content));
            let pair = |content: Value| Some((content["key"].as_str()?.to_owned(), content["value"].clone()));
            Value::Object(labels.filter_map(pair).collect::<Map<_, _>>())
        }
        Field::List(all) => all.iter().map(|content| value(field, content)).collect(),
        Field::Map(_) => Value::Null, // our messages have no map fields
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{Label, Network, Node, Role};

    use super::*;

    #[test]
    fn object_of_any_kind_is_printed_with_its_protobuf_field_names() {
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
        assert_eq!(object_json(&network.into_object()), want);
        let node = Node {
            role: Role::Worker.into(),
            ..Default::default()
        };
        assert_eq!(object_json(&node.into_object()), json!({ "role": "ROLE_WORKER" }));
    }
}
