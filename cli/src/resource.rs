//! Generic implementations of `ls`, `inspect`, `rm` and `prune` for all object kinds.

use std::marker::PhantomData;

use bulkhead_client::connection::{ApiConnection, removal};
use bulkhead_client::volume::signing::withdraw_replication;
use bulkhead_proto::object::{ObjectKindInfo, StateObject};
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{Kind, ListItem, ListRequest, RemoveRequest, object::Object as Any};
use clap::Args;
use serde::Serialize;

use crate::app::{CliInvocation, ObjectName};
use crate::error::{CliError, Code};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};

/// An object kind that the CLI can print. `list_item` holds the details that managers add to an object in a list.
pub(crate) trait PrintableObject: StateObject {
    /// The object's JSON representation.
    type Json: Serialize;

    /// The columns of a list.
    const HEADERS: &'static [&'static str];
    /// The fields that a filter may use, in addition to `label`.
    const KEYS: &'static [&'static str];

    /// Returns the object's table row.
    fn cells(&self, list_item: &ListItem, app: &CliInvocation<'_>) -> Vec<String>;

    /// Returns the object's JSON representation.
    fn json(&self, list_item: &ListItem) -> Self::Json;

    /// Returns the name by which a list is sorted.
    fn title(&self, list_item: &ListItem) -> String {
        let json = to_value(self.json(list_item));
        json["name"].as_str().unwrap_or_default().to_owned()
    }
}

/// Command-line arguments that select objects of one kind.
#[derive(Debug, Args)]
pub(crate) struct SelectorArgs<T: StateObject> {
    /// Names or IDs; the first 12 characters of an ID are enough
    #[arg(required = true, value_name = &*T::ABOUT.noun.to_uppercase().leak())]
    pub(crate) selectors: Vec<String>,
    #[arg(skip)]
    kind: PhantomData<T>,
}

/// Returns the object in a list item, of any kind.
pub(crate) fn any(listed: &ListItem) -> Option<&Any> {
    listed.object.as_ref()?.object.as_ref()
}

/// Returns an object's creation time, in Unix milliseconds.
pub(crate) fn created_at(object: &impl StateObject) -> i64 {
    object.meta().map_or(0, |meta| meta.created_at)
}

/// Returns the user or node that last changed an object.
pub(crate) fn updated_by(object: &impl StateObject) -> &str {
    object.meta().map_or("", |meta| &meta.last_actor)
}

/// The JSON fields that several kinds of named objects share.
#[derive(Serialize)]
pub(crate) struct CommonFields {
    id: String,
    name: String,
    created_at: Option<String>,
    updated_by: String,
}

impl CommonFields {
    pub(crate) fn of(object: &impl StateObject, name: &str) -> Self {
        Self {
            id: text::id(object.id()),
            name: name.to_owned(),
            created_at: text::time(created_at(object)),
            updated_by: updated_by(object).to_owned(),
        }
    }
}

/// The only field that is read from the JSON of a row in an unfiltered table.
#[derive(Serialize)]
struct SortKey {
    name: String,
}

/// Prints all objects of a kind.
pub(crate) async fn ls<T: PrintableObject>(
    app: &mut CliInvocation<'_>,
    filters: &FilterArgs,
) -> Result<(), CliError> {
    let all = app.connect()?.list(ListRequest::of(T::KIND)).await?;
    list::<T>(app, &all, filters)
}

/// Prints one row for each object in `all` that matches `filters`.
pub(crate) fn list<T: PrintableObject>(
    app: &mut CliInvocation<'_>,
    all: &[ListItem],
    filters: &FilterArgs,
) -> Result<(), CliError> {
    // Skip building the full JSON, which can be large, if only a table is printed.
    let is_table = app.prints_table(filters);
    let row = |item: &ListItem| {
        let object = item.of::<T>()?;
        Some(OutputTableRow {
            id: text::id(object.id()),
            cells: object.cells(item, app),
            json: if is_table {
                to_value(SortKey {
                    name: object.title(item),
                })
            } else {
                to_value(object.json(item))
            },
        })
    };
    let listing = OutputTable {
        headers: T::HEADERS,
        keys: T::KEYS,
        rows: all.iter().filter_map(row).collect(),
    };
    app.list(listing, filters)
}

/// Prints all details of the selected objects.
pub(crate) async fn inspect<T: PrintableObject>(
    app: &mut CliInvocation<'_>,
    selectors: &[String],
) -> Result<(), CliError> {
    let json = async |_: &mut ApiConnection, _: &str, item: &ListItem| {
        Ok(item.of::<T>().map(|object| object.json(item)))
    };
    inspect_as(app, T::ABOUT, selectors, json).await
}

/// Like [`inspect`], with a custom function for an object's JSON, which may send further requests.
pub(crate) async fn inspect_as<J: Serialize>(
    app: &mut CliInvocation<'_>,
    what: ObjectKindInfo,
    selectors: &[String],
    json: impl AsyncFn(&mut ApiConnection, &str, &ListItem) -> Result<Option<J>, CliError>,
) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let mut found: Vec<J> = Vec::new();
    for selector in selectors {
        let item = connection.one(what, selector).await?;
        found.extend(json(&mut connection, selector, &item).await?);
    }
    app.inspect(&found)
}

/// Removes the selected objects, and prints the name of each.
pub(crate) async fn rm(
    app: &mut CliInvocation<'_>,
    what: ObjectKindInfo,
    selectors: &[String],
    force: bool,
) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    for selector in selectors {
        let found = connection.one(what, selector).await?;
        let Some(object) = any(&found) else { continue };
        let request = RemoveRequest {
            force,
            ..removal(what.kind, object.id())
        };
        let subject = format!("{} {selector}", what.noun);
        let name = object.name().unwrap_or_default();
        Box::pin(remove(app, &mut connection, &subject, request, name)).await?;
        app.show_item_name(&ObjectName::new(object.id(), name))?;
    }
    Ok(())
}

/// Removes the object `name`. If only the signature for a volume's replication prevents that, removes the signature first.
async fn remove(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    subject: &str,
    request: RemoveRequest,
    name: &str,
) -> Result<(), CliError> {
    match connection.remove(subject, request.clone()).await {
        Err(error) if error.code() == Code::TrustDenied && request.kind() == Kind::Volume => {}
        removed => return removed,
    }
    let client = app.client()?;
    Box::pin(withdraw_replication(&client, app, name)).await;
    let repeated = RemoveRequest {
        request_id: text::new_id().to_vec(),
        ..request
    };
    connection.remove(subject, repeated).await
}

/// Returns the name of an object that the command has just changed. The change has succeeded, so if the object cannot be
/// read, its name is `selector`, by which the user selected it.
pub(crate) async fn name_of(
    connection: &mut ApiConnection,
    what: ObjectKindInfo,
    id: &str,
    selector: &str,
) -> ObjectName {
    let found = connection.one(what, id).await.ok();
    let name = found.as_ref().and_then(any).and_then(Any::name);
    ObjectName::with_text_id(id, name.unwrap_or(selector))
}

/// Removes unused objects after a confirmation prompt. `also` is appended to the prompt and names anything
/// else that will be deleted, such as a volume's data.
pub(crate) async fn prune<T: StateObject>(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    unused: &[T],
    also: &str,
) -> Result<(), CliError> {
    let noun = T::ABOUT.noun;
    app.expect_items();
    if unused.is_empty() {
        app.info(&format!("every {noun} is used by a service"));
        return Ok(());
    }
    let names: Vec<&str> = unused
        .iter()
        .map(|unused| unused.name().unwrap_or_default())
        .collect();
    app.confirm(&format!("Remove {}{also}?", names.join(", ")))?;
    for (object, name) in unused.iter().zip(names) {
        let subject = format!("{noun} {name}");
        let request = removal(T::KIND, object.id());
        match Box::pin(remove(app, connection, &subject, request, name)).await {
            Ok(()) => app.show_item_name(&ObjectName::of(object))?,
            // A stopping task or an older spec still uses the object, or it was removed concurrently.
            Err(kept) if matches!(kept.code(), Code::InUse | Code::NotFound) => app.info(&kept.to_string()),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the objects of a kind that no service uses, and that the user may remove. `stack` returns an object's owner.
pub(crate) async fn unused<T: StateObject>(
    connection: &mut ApiConnection,
    stack: fn(&T) -> &str,
) -> Result<Vec<T>, CliError> {
    let access = connection.access().await?;
    let all = connection.list(ListRequest::of(T::KIND)).await?;
    let unused = all.iter().filter(|item| item.services.is_empty());
    let is_removable = |object: &&T| access.allows(Permission::Deploy, stack(object));
    Ok(unused
        .filter_map(ListItem::of::<T>)
        .filter(is_removable)
        .cloned()
        .collect())
}
