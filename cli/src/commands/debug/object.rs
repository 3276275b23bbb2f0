//! `debug object`: shows stored objects of any kind by their protobuf fields. A new kind needs no code here.

use bulkhead_client::message::message_json;
use bulkhead_proto::object::ObjectKindInfo;
use bulkhead_proto::wire::{self, ListItem, ListRequest};
use clap::{Args, Subcommand};
use serde_json::Value;

use crate::app::CliInvocation;
use crate::commands::events::kind;
use crate::error::CliError;
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text};
use crate::resource;

/// Subcommands of `debug object`.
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
            resource::rm(app, kind, &objects, false).await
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
    let whole = message_json("Object", object, |_, text| text);
    let content = whole.as_object().and_then(|kinds| kinds.values().next());
    content.cloned().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{Label, Network, Node, Role};
    use serde_json::json;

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
