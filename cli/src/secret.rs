//! `secret`: values that only the nodes of the tasks that need them ever see.

use std::path::{Path, PathBuf};

use bulkhead_proto::object::Stored;
use bulkhead_proto::wire::{
    CreateSecretRequest, ExposedSecret, Exposure, GetExposureRequest, Label, Listed, Secret, SecretUse,
};
use bulkhead_proto::{limits, selector};
use clap::Subcommand;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::app::App;
use crate::connection::{Connection, Control};
use crate::field;
use crate::input::{self, CHECK, Input};
use crate::noun::{self, Known, Named, Shown};
use crate::output::{Filters, Listing, Row, text};
use crate::refusal::{Code, Exit, Refusal};
use crate::service::{self, Waiting};

/// What can be done with secrets.
#[derive(Debug, Subcommand)]
pub(crate) enum SecretVerb {
    /// Stores a secret; its value is never given on the command line
    Create {
        /// Its name, and that of its file under /run/secrets
        #[arg(value_parser = file_name)]
        name: String,
        /// The file with the value; '-' reads it from stdin
        file: PathBuf,
        /// A label, key=value
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
        label: Vec<Label>,
    },
    /// Gives a secret another value, and replaces the tasks that use it, under their services' own rules for updates. The old value goes with
    /// the last of them
    Rotate {
        /// Its name
        #[arg(value_parser = file_name)]
        name: String,
        /// The file with the new value; '-' reads it from stdin
        file: PathBuf,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Lists the secrets, without their values
    #[command(visible_alias = "list")]
    Ls(Filters),
    /// Shows secrets, without their values
    Inspect(Named<Secret>),
    /// Shows which nodes hold a secret, since when and by which rule, and which did
    Trace {
        /// Name or id; the first 12 characters of an id are enough
        secret: String,
        #[command(flatten)]
        filters: Filters,
    },
    /// Removes secrets that no service uses
    #[command(visible_alias = "remove")]
    Rm(Named<Secret>),
}

pub(crate) fn file_name(text: &str) -> Result<String, String> {
    field::file_name(text).map_err(|e| e.one_line())
}

pub(crate) fn name(text: &str) -> Result<String, String> {
    selector::new_name(text)
        .map_err(|error| Refusal::new(Code::BadField, "name", error.to_string(), error.hint()).one_line())?;
    Ok(text.to_owned())
}

/// Which nodes hold a secret. `place` is what the operator called it.
async fn exposure(connection: &mut Connection, place: &str, secret: String) -> Result<Exposure, Refusal> {
    let node = String::new();
    let request = GetExposureRequest { secret, node };
    let place = format!("secret {place}");
    connection.ask(&place, request, Control::get_exposure).await
}

/// A service that may read a secret, and who saw to that, as long as the audit log knows.
fn use_json(it: &SecretUse) -> Value {
    let grant = it.grant.clone().unwrap_or_default();
    json!({
        "service": it.service_name, "service_id": text::id(&it.service_id), "image": it.image_name,
        "granted_by": grant.actor, "granted_by_name": grant.actor_name, "granted_at": text::time(grant.at),
    })
}

fn rule(it: &ExposedSecret) -> String {
    let service = &it.service_name;
    let slot = it.slot;
    format!("service {service} uses it, and task {service}.{slot} was assigned there")
}

/// One node's hold of one secret, as scripts read it.
pub(crate) fn exposed_json(it: &ExposedSecret) -> Value {
    json!({
        "secret": it.secret_name, "secret_id": text::id(&it.secret_id),
        "node": it.node_name, "node_id": text::id(&it.node_id),
        "service": it.service_name, "task_id": text::id(&it.task_id),
        "since": text::time(it.since), "until": text::time(it.until),
        "now": it.until == 0, "rule": rule(it),
    })
}

pub(crate) async fn run(verb: SecretVerb, app: &mut App<'_>) -> Result<Exit, Refusal> {
    match verb {
        SecretVerb::Create { name, file, label } => {
            let value = value_of(&file)?;
            let id = store(&mut app.connect()?, (&name, &label), &value, false).await?;
            app.print_id(&id)?;
        }
        SecretVerb::Rotate { name, file, waiting } => {
            let mut connection = app.connect()?;
            let old: Secret = connection.get(&name).await?;
            let value = value_of(&file)?;
            let id = store(&mut connection, (&old.name, &old.labels), &value, true).await?;
            return service::moved_on(app, &mut connection, (&old.id, &id), waiting).await;
        }
        SecretVerb::Ls(filters) => noun::ls::<Secret>(app, &filters).await?,
        SecretVerb::Trace { secret, filters } => trace(app, &secret, &filters).await?,
        SecretVerb::Inspect(it) => noun::inspect_as(app, Secret::ABOUT, &it.selectors, with_uses).await?,
        SecretVerb::Rm(it) => noun::rm(app, Secret::ABOUT, &it.selectors, false, Known::ById).await?,
    }
    Ok(Exit::Done)
}

/// A secret as scripts read it, with the services that may read it.
async fn with_uses(
    connection: &mut Connection,
    selector: &str,
    it: &Listed,
) -> Result<Option<Value>, Refusal> {
    let Some(secret) = it.of::<Secret>() else {
        return Ok(None);
    };
    let uses = exposure(connection, selector, text::id(&secret.id)).await?.uses;
    let mut shown = secret.json(it);
    shown["services"] = uses.iter().map(use_json).collect();
    Ok(Some(shown))
}

/// The columns of secrets and configs.
pub(crate) const KEPT: &[&str] = &["ID", "NAME", "SIZE", "CREATED"];

/// A secret or config in a list. One that was replaced has no name of its own, and stays only for tasks that started with it.
pub(crate) fn kept(app: &App<'_>, object: &impl Stored, name: &str, bytes: u32) -> Vec<String> {
    let old = if object.name().is_some() { "" } else { " (old)" };
    vec![
        app.id_cell(&text::id(object.id())),
        format!("{name}{old}"),
        text::bytes(bytes.into()),
        text::from_now(noun::created_at(object)),
    ]
}

/// Shows which nodes hold a secret.
async fn trace(app: &mut App<'_>, secret: &str, filters: &Filters) -> Result<(), Refusal> {
    let exposed = exposure(&mut app.connect()?, secret, secret.to_owned()).await?;
    let now = text::now_ms();
    let row = |it: &ExposedSecret| Row {
        cells: vec![
            it.node_name.clone(),
            text::distance(it.since, now),
            match it.until {
                0 => "holds it now".into(),
                until => format!("until {}", text::distance(until, now)),
            },
            rule(it),
        ],
        id: text::id(&it.node_id),
        json: exposed_json(it),
    };
    let listing = Listing {
        headers: &["NODE", "SINCE", "NOW", "RULE"],
        keys: &["node", "service", "now"],
        rows: exposed.secrets.iter().map(row).collect(),
    };
    app.list(listing, filters)?;
    app.say("managers hold every secret, sealed; tasks older than a service's history are not listed");
    Ok(())
}

/// Stores a secret, in place of the one that has its name if that is asked for; its id. One that has this value already stays.
pub(crate) async fn store(
    connection: &mut Connection,
    (name, labels): (&str, &[Label]),
    value: &Zeroizing<Vec<u8>>,
    replace: bool,
) -> Result<Vec<u8>, Refusal> {
    let request = CreateSecretRequest {
        request_id: text::new_id().to_vec(),
        secret_id: text::new_id().to_vec(),
        name: name.to_owned(),
        value: value.to_vec(),
        labels: labels.to_vec(),
        replace,
    };
    let place = format!("secret {name}");
    let answer = connection.change(&place, request, Control::create_secret).await?;
    Ok(answer.id)
}

/// Reads a secret's value from a file, or from stdin where it is called '-'.
pub(crate) fn value_of(file: &Path) -> Result<Zeroizing<Vec<u8>>, Refusal> {
    let help = "put large data into the image";
    bounded(file, "secret", limits::SECRET_BYTES, help)
}

/// Reads what is to be stored, of a kind that has so many bytes at most.
pub(crate) fn bounded(
    file: &Path,
    noun: &str,
    most: usize,
    help: &str,
) -> Result<Zeroizing<Vec<u8>>, Refusal> {
    let Input { place, bytes } = input::read(file, most, CHECK)?;
    if bytes.is_empty() {
        let help = format!("pipe the value in, like: bulkhead {noun} create NAME - < FILE");
        return Err(Refusal::new(Code::BadField, place, "it is empty", help));
    }
    if bytes.len() > most {
        let reason = format!("a {noun} has at most {most} bytes");
        return Err(Refusal::new(Code::OverLimit, place, reason, help));
    }
    Ok(bytes)
}

impl Shown for Secret {
    const HEADERS: &'static [&'static str] = KEPT;
    const KEYS: &'static [&'static str] = &["id", "name"];

    fn cells(&self, _: &Listed, app: &App<'_>) -> Vec<String> {
        kept(app, self, &self.name, self.size)
    }

    fn json(&self, _: &Listed) -> Value {
        let replaced_by = (!self.successor.is_empty()).then(|| text::id(&self.successor));
        let own = json!({ "size": self.size, "replaced_by": replaced_by });
        noun::labelled(self, &self.name, &self.labels, own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_taken_whole_and_within_its_limit() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let read = |bytes: &[u8]| {
            std::fs::write(&file, bytes).expect("written");
            value_of(file.path()).map_err(|e| e.code())
        };
        assert_eq!(read(b"s3cret\n").expect("short").as_slice(), b"s3cret\n");
        assert!(read(&vec![b'x'; limits::SECRET_BYTES]).is_ok());
        let longer = vec![b'x'; limits::SECRET_BYTES + 1];
        assert_eq!(read(&longer).err(), Some(Code::OverLimit));
        assert_eq!(read(b"").err(), Some(Code::BadField));
    }
}
