//! `secret`: manages values that are sent only to the nodes whose tasks need them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::error::CHECK_PATH_HINT;
use bulkhead_client::input::{self, FileOrStdinContent};
use bulkhead_proto::limits;
use bulkhead_proto::object::StateObject;
use bulkhead_proto::wire::{
    CreateSecretRequest, ExposedSecret, Exposure, GetExposureRequest, Kind, Label, ListItem, Secret,
    SecretUse,
};
use clap::Subcommand;
use serde::Serialize;
use zeroize::Zeroizing;

use crate::app::{CliInvocation, ObjectName};
use crate::args::field;
use crate::args::parsers::file_name;
use crate::commands::owner::{OwnerStackArgs, StackScopedName};
use crate::commands::service::{self, WaitOptions};
use crate::error::{CliError, Code, Exit};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};
use crate::resource::{self, CommonFields, PrintableObject, SelectorArgs};

/// Subcommands of `secret`.
#[derive(Debug, Subcommand)]
pub(crate) enum SecretCommand {
    /// Create a secret from a file or stdin
    Create {
        /// Name of the secret, and of its file under /run/secrets
        #[arg(value_parser = file_name)]
        name: String,
        /// The file with the value; '-' reads it from stdin
        file: PathBuf,
        /// Set a label
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
        label: Vec<Label>,
        #[command(flatten)]
        owner: OwnerStackArgs,
    },
    /// Replace a secret's value, and the tasks that use it, following their services' update policies. The
    /// old value is deleted with the last of those tasks
    Rotate {
        /// Name of the secret
        #[arg(value_parser = file_name)]
        name: String,
        /// The file with the new value; '-' reads it from stdin
        file: PathBuf,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// List secrets, without their values
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Show detailed information on secrets, without their values
    Inspect(SelectorArgs<Secret>),
    /// Show which nodes hold or held a secret, since when, and why
    Trace {
        /// Name or ID; the first 12 characters of an ID are enough
        secret: String,
        #[command(flatten)]
        filters: FilterArgs,
    },
    /// Remove secrets that no service uses
    #[command(visible_alias = "remove")]
    Rm(SelectorArgs<Secret>),
}

/// Fetches the nodes that hold a secret. `subject` is the selector that the user gave, for errors.
async fn exposure(
    connection: &mut ApiConnection,
    subject: &str,
    secret: String,
) -> Result<Exposure, CliError> {
    let node = String::new();
    let request = GetExposureRequest { secret, node };
    let subject = format!("secret {subject}");
    connection.query(&subject, request, Control::get_exposure).await
}

/// A service that may read a secret, and who gave it access, if the audit log still has that record.
#[derive(Serialize)]
struct SecretUseJson {
    service: String,
    service_id: String,
    image: String,
    granted_by: String,
    granted_by_name: String,
    granted_at: Option<String>,
}

fn use_json(usage: &SecretUse) -> SecretUseJson {
    let grant = usage.grant.clone().unwrap_or_default();
    SecretUseJson {
        service: usage.service_name.clone(),
        service_id: text::id(&usage.service_id),
        image: usage.image_name.clone(),
        granted_by: grant.actor,
        granted_by_name: grant.actor_name,
        granted_at: text::time(grant.at),
    }
}

fn rule(exposed: &ExposedSecret) -> String {
    let service = &exposed.service_name;
    let slot = exposed.slot;
    let reason = match exposed.site.as_str() {
        "" => "uses the secret".to_owned(),
        host => format!("has a route for {host}"),
    };
    format!("service {service} {reason}, and task {service}.{slot} was assigned to the node")
}

/// The period in which one node held one secret, and the reason.
#[derive(Serialize)]
pub(crate) struct ExposureJson {
    secret: String,
    secret_id: String,
    /// The host name, for the key of a site. A key that the managers have created has no secret.
    #[serde(skip_serializing_if = "String::is_empty")]
    site: String,
    node: String,
    node_id: String,
    service: String,
    task_id: String,
    since: Option<String>,
    until: Option<String>,
    /// Whether the node still holds the secret.
    now: bool,
    rule: String,
}

pub(crate) fn exposed_json(exposed: &ExposedSecret) -> ExposureJson {
    ExposureJson {
        secret: exposed.secret_name.clone(),
        secret_id: text::id(&exposed.secret_id),
        site: exposed.site.clone(),
        node: exposed.node_name.clone(),
        node_id: text::id(&exposed.node_id),
        service: exposed.service_name.clone(),
        task_id: text::id(&exposed.task_id),
        since: text::time(exposed.since),
        until: text::time(exposed.until),
        now: exposed.until == 0,
        rule: rule(exposed),
    }
}

pub(crate) async fn run(command: SecretCommand, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    match command {
        SecretCommand::Create {
            name,
            file,
            label,
            owner,
        } => {
            let value = read_value(&file)?;
            let mut connection = app.connect()?;
            let StackScopedName { name, stack } = owner.qualify(app, &mut connection, &name).await?;
            let request = CreateSecretRequest {
                stack,
                ..create_request((&name, &label), &value, false)
            };
            let id = send(&mut connection, request).await?;
            app.show_id(&ObjectName::new(&id, name))?;
        }
        SecretCommand::Rotate { name, file, waiting } => {
            let mut connection = app.connect()?;
            let old: Secret = connection.get(&name).await?;
            let value = read_value(&file)?;
            let id = store(&mut connection, (&old.name, &old.labels), &value, true).await?;
            return service::wait_for_rotation(
                app,
                &mut connection,
                (Kind::Secret, &old.name),
                (&old.id, &id),
                waiting,
            )
            .await;
        }
        SecretCommand::Ls(filters) => resource::ls::<Secret>(app, &filters).await?,
        SecretCommand::Trace { secret, filters } => trace(app, &secret, &filters).await?,
        SecretCommand::Inspect(args) => {
            resource::inspect_as(app, Secret::ABOUT, &args.selectors, with_uses).await?
        }
        SecretCommand::Rm(args) => resource::rm(app, Secret::ABOUT, &args.selectors, false).await?,
    }
    Ok(Exit::Done)
}

/// The result of `secret inspect`.
#[derive(Serialize)]
struct InspectedSecret {
    #[serde(flatten)]
    secret: SecretJson,
    services: Vec<SecretUseJson>,
}

/// Returns a secret's JSON, with the services that may read it.
async fn with_uses(
    connection: &mut ApiConnection,
    selector: &str,
    item: &ListItem,
) -> Result<Option<InspectedSecret>, CliError> {
    let Some(secret) = item.of::<Secret>() else {
        return Ok(None);
    };
    let uses = exposure(connection, selector, text::id(&secret.id)).await?.uses;
    Ok(Some(InspectedSecret {
        secret: secret.json(item),
        services: uses.iter().map(use_json).collect(),
    }))
}

/// The columns of secrets and configs.
pub(crate) const VALUE_HEADERS: &[&str] = &["ID", "NAME", "SIZE", "STACK", "CREATED"];

/// Returns the table row of a secret or config. After a rotation, the name belongs to the new object. The old
/// object is kept only for the tasks that were started with it.
pub(crate) fn value_cells(
    app: &CliInvocation<'_>,
    object: &impl StateObject,
    (name, stack): (&str, &str),
    bytes: u32,
) -> Vec<String> {
    let old = if object.name().is_some() { "" } else { " (old)" };
    vec![
        app.id_cell(&text::id(object.id())),
        format!("{name}{old}"),
        text::bytes(bytes.into()),
        text::or_dash(stack),
        text::from_now(resource::created_at(object)),
    ]
}

/// Shows which nodes hold a secret.
async fn trace(app: &mut CliInvocation<'_>, secret: &str, filters: &FilterArgs) -> Result<(), CliError> {
    let exposed = exposure(&mut app.connect()?, secret, secret.to_owned()).await?;
    let now = text::now_ms();
    let row = |exposure: &ExposedSecret| OutputTableRow {
        cells: vec![
            exposure.node_name.clone(),
            text::relative_time(exposure.since, now),
            match exposure.until {
                0 => "holds it now".into(),
                until => format!("until {}", text::relative_time(until, now)),
            },
            rule(exposure),
        ],
        id: text::id(&exposure.node_id),
        json: to_value(exposed_json(exposure)),
    };
    let listing = OutputTable {
        headers: &["NODE", "SINCE", "NOW", "RULE"],
        keys: &["node", "service", "now"],
        rows: exposed.secrets.iter().map(row).collect(),
    };
    app.list(listing, filters)?;
    app.info("managers hold every secret, encrypted; tasks older than a service's history are not listed");
    Ok(())
}

/// Stores a secret and returns its ID. With `replace`, it replaces the secret of that name, unless the value
/// is unchanged.
async fn store(
    connection: &mut ApiConnection,
    (name, labels): (&str, &[Label]),
    value: &Zeroizing<Vec<u8>>,
    replace: bool,
) -> Result<Vec<u8>, CliError> {
    send(connection, create_request((name, labels), value, replace)).await
}

fn create_request((name, labels): (&str, &[Label]), value: &[u8], replace: bool) -> CreateSecretRequest {
    CreateSecretRequest {
        request_id: text::new_id().to_vec(),
        secret_id: text::new_id().to_vec(),
        name: name.to_owned(),
        value: value.to_vec(),
        labels: labels.to_vec(),
        replace,
        stack: String::new(),
        keep_value: false,
        version: None,
    }
}

/// Sends a request that stores a secret, and returns the ID of the secret.
pub(crate) async fn send(
    connection: &mut ApiConnection,
    request: CreateSecretRequest,
) -> Result<Vec<u8>, CliError> {
    let subject = format!("secret {}", request.name);
    let response = connection
        .change(&subject, request, Control::create_secret)
        .await?;
    Ok(response.id)
}

/// Reads a secret's value from a file, or from stdin if the path is '-'.
fn read_value(file: &Path) -> Result<Zeroizing<Vec<u8>>, CliError> {
    let help = "put large data into the image";
    read_bounded(file, "secret", limits::MAX_SECRET_BYTES, help)
}

/// Reads a non-empty value of at most `limit` bytes.
pub(crate) fn read_bounded(
    file: &Path,
    noun: &str,
    limit: usize,
    help: &str,
) -> Result<Zeroizing<Vec<u8>>, CliError> {
    let FileOrStdinContent {
        source: subject,
        bytes,
    } = input::read(file, limit, CHECK_PATH_HINT)?;
    if bytes.is_empty() {
        let help = format!("pass the value on stdin, for example: bulkhead {noun} create NAME - < FILE");
        return Err(CliError::new(
            Code::BadField,
            subject,
            format!("the {noun} is empty"),
            help,
        ));
    }
    if bytes.len() > limit {
        let reason = format!("the {noun} exceeds the limit of {limit} bytes");
        return Err(CliError::new(Code::OverLimit, subject, reason, help));
    }
    Ok(bytes)
}

/// A secret in the JSON output. It never includes the value.
#[derive(Serialize)]
pub(crate) struct SecretJson {
    #[serde(flatten)]
    common: CommonFields,
    labels: BTreeMap<String, String>,
    stack: String,
    shared_with: Vec<String>,
    /// In bytes.
    size: u32,
    /// The ID of the successor, after a rotation.
    replaced_by: Option<String>,
}

impl PrintableObject for Secret {
    type Json = SecretJson;

    const HEADERS: &'static [&'static str] = VALUE_HEADERS;
    const KEYS: &'static [&'static str] = &["id", "name", "stack"];

    fn cells(&self, _: &ListItem, app: &CliInvocation<'_>) -> Vec<String> {
        value_cells(app, self, (&self.name, &self.stack), self.size)
    }

    fn json(&self, _: &ListItem) -> SecretJson {
        SecretJson {
            common: CommonFields::of(self, &self.name),
            labels: text::labels(&self.labels),
            stack: self.stack.clone(),
            shared_with: self.shared_with.clone(),
            size: self.size,
            replaced_by: (!self.successor.is_empty()).then(|| text::id(&self.successor)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_value_is_read_unmodified_and_must_fit_the_size_limit() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let read = |bytes: &[u8]| {
            std::fs::write(&file, bytes).expect("the file is writable");
            read_value(file.path()).map_err(|e| e.code())
        };
        assert_eq!(read(b"s3cret\n").expect("short").as_slice(), b"s3cret\n");
        assert!(read(&vec![b'x'; limits::MAX_SECRET_BYTES]).is_ok());
        let longer = vec![b'x'; limits::MAX_SECRET_BYTES + 1];
        assert_eq!(read(&longer).err(), Some(Code::OverLimit));
        assert_eq!(read(b"").err(), Some(Code::BadField));
    }
}
