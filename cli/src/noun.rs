//! Listing, inspecting and removing objects, written once for all kinds.

use std::marker::PhantomData;

use bulkhead_proto::object::{KindOfObject, OPERATOR, Stored};
use bulkhead_proto::wire::{Label, ListRequest, Listed, RemoveRequest, object::Object as Any};
use clap::Args;
use serde_json::{Value, json};

use crate::app::App;
use crate::connection::{Connection, removal};
use crate::output::{Filters, Listing, Row, text};
use crate::refusal::{Code, Refusal};

/// A kind of objects as people see it. `more` is what managers know of an object beside what it says itself.
pub(crate) trait Shown: Stored {
    /// The columns of a list.
    const HEADERS: &'static [&'static str];
    /// The fields that a filter may name, beside `label`.
    const KEYS: &'static [&'static str];

    /// The object in a list.
    fn cells(&self, more: &Listed, app: &App<'_>) -> Vec<String>;

    /// The object as scripts read it.
    fn json(&self, more: &Listed) -> Value;

    /// The name by which a list is sorted.
    fn title(&self, more: &Listed) -> Value {
        self.json(more)["name"].take()
    }
}

/// Objects of one kind, as the command line names them.
#[derive(Debug, Args)]
pub(crate) struct Named<T: Stored> {
    /// Names or ids; the first 12 characters of an id are enough
    #[arg(required = true, value_name = &*T::ABOUT.noun.to_uppercase().leak())]
    pub(crate) selectors: Vec<String>,
    #[arg(skip)]
    kind: PhantomData<T>,
}

/// The object of a list's entry, of whatever kind.
pub(crate) fn any(listed: &Listed) -> Option<&Any> {
    listed.object.as_ref()?.object.as_ref()
}

/// When an object was created, in milliseconds.
pub(crate) fn created_at(object: &impl Stored) -> i64 {
    object.meta().map_or(0, |meta| meta.created_at)
}

/// Who changed an object last.
pub(crate) fn updated_by(object: &impl Stored) -> &str {
    object.meta().map_or("", |meta| &meta.last_actor)
}

/// Adds to the JSON of an object the fields that all objects with a name and labels have.
pub(crate) fn labelled(object: &impl Stored, name: &str, labels: &[Label], mut json: Value) -> Value {
    json["id"] = text::id(object.id()).into();
    json["name"] = name.into();
    json["labels"] = text::labels(labels);
    json["created_at"] = text::time(created_at(object));
    json["updated_by"] = updated_by(object).into();
    json
}

/// Prints all objects of a kind.
pub(crate) async fn ls<T: Shown>(app: &mut App<'_>, filters: &Filters) -> Result<(), Refusal> {
    let all = app.connect()?.list(ListRequest::of(T::KIND)).await?;
    list::<T>(app, &all, filters)
}

/// Prints these objects.
pub(crate) fn list<T: Shown>(app: &mut App<'_>, all: &[Listed], filters: &Filters) -> Result<(), Refusal> {
    // The whole of an object may be much to write down for a table that does not show it.
    let is_table = app.prints_table(filters);
    let row = |it: &Listed| {
        let object = it.of::<T>()?;
        Some(Row {
            id: text::id(object.id()),
            cells: object.cells(it, app),
            json: match is_table {
                true => json!({ "name": object.title(it) }),
                false => object.json(it),
            },
        })
    };
    let listing = Listing {
        headers: T::HEADERS,
        keys: T::KEYS,
        rows: all.iter().filter_map(row).collect(),
    };
    app.list(listing, filters)
}

/// Prints the objects that these selectors name, whole.
pub(crate) async fn inspect<T: Shown>(app: &mut App<'_>, selectors: &[String]) -> Result<(), Refusal> {
    let json =
        async |_: &mut Connection, _: &str, it: &Listed| Ok(it.of::<T>().map(|object| object.json(it)));
    inspect_as(app, T::ABOUT, selectors, json).await
}

/// [`inspect`] with a function of its own for the JSON of an object, which may ask the cluster for more.
pub(crate) async fn inspect_as(
    app: &mut App<'_>,
    what: KindOfObject,
    selectors: &[String],
    json: impl AsyncFn(&mut Connection, &str, &Listed) -> Result<Option<Value>, Refusal>,
) -> Result<(), Refusal> {
    let mut connection = app.connect()?;
    let mut found = Vec::new();
    for selector in selectors {
        let it = connection.one(what, selector).await?;
        found.extend(json(&mut connection, selector, &it).await?);
    }
    app.inspect(&found)
}

/// Removes the objects that these selectors name, and prints what each is known by.
pub(crate) async fn rm(
    app: &mut App<'_>,
    what: KindOfObject,
    selectors: &[String],
    force: bool,
    known: Known,
) -> Result<(), Refusal> {
    let mut connection = app.connect()?;
    for selector in selectors {
        let found = connection.one(what, selector).await?;
        let Some(object) = any(&found) else { continue };
        let request = RemoveRequest {
            operators: what == OPERATOR,
            force,
            ..removal(what.kind, object.id())
        };
        let place = format!("{} {selector}", what.noun);
        connection.remove(&place, request).await?;
        match known {
            Known::ById => app.print_id(object.id())?,
            Known::ByName => app.print(&format!("{}\n", object.name().unwrap_or_default()))?,
        }
    }
    Ok(())
}

/// What is printed of an object that was removed.
#[derive(Clone, Copy)]
pub(crate) enum Known {
    ById,
    ByName,
}

/// Removes objects that no service uses, once the operator agrees to lose them and what `also` names.
pub(crate) async fn prune<T: Stored>(
    app: &mut App<'_>,
    connection: &mut Connection,
    unused: &[T],
    also: &str,
) -> Result<(), Refusal> {
    let noun = T::ABOUT.noun;
    if unused.is_empty() {
        app.say(&format!("every {noun} is used by a service"));
        return Ok(());
    }
    let names: Vec<&str> = unused.iter().map(|it| it.name().unwrap_or_default()).collect();
    app.confirm(&format!("Remove {}{also}?", names.join(", ")))?;
    for (object, name) in unused.iter().zip(names) {
        let place = format!("{noun} {name}");
        match connection.remove(&place, removal(T::KIND, object.id())).await {
            Ok(()) => app.print(&format!("{name}\n"))?,
            // A task that is ending or a service's older spec still uses it, or somebody else was quicker.
            Err(kept) if matches!(kept.code(), Code::InUse | Code::NotFound) => app.say(&kept.to_string()),
            Err(refusal) => return Err(refusal),
        }
    }
    Ok(())
}

/// The objects of a kind that no service uses.
pub(crate) async fn unused<T: Stored>(connection: &mut Connection) -> Result<Vec<T>, Refusal> {
    let all = connection.list(ListRequest::of(T::KIND)).await?;
    let unused = all.iter().filter(|it| it.services.is_empty());
    Ok(unused.filter_map(Listed::of).cloned().collect())
}
