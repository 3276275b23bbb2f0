//! `registry`: manages the addresses and credentials of external image registries.

use std::path::{Path, PathBuf};

use bulkhead_client::connection::{Control, RequestTimeouts};
use bulkhead_client::error::{CHECK_PATH_HINT, ResultExt as _};
use bulkhead_client::input::{self, FileOrStdinContent};
use bulkhead_identity::x509::pem;
use bulkhead_proto::limits;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{ListItem, Registry, SetRegistryRequest};
use clap::{Args, Subcommand};
use serde::Serialize;
use zeroize::Zeroizing;

use crate::app::{CliInvocation, ObjectName};
use crate::error::{CliError, Code};
use crate::output::{FilterArgs, text};
use crate::resource::{self, PrintableObject};

/// Subcommands of `registry`.
#[derive(Debug, Subcommand)]
pub(crate) enum RegistryCommand {
    /// Verify and store the credentials and TLS settings of a registry
    Login(RegistryLoginArgs),
    /// List the configured registries
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Remove registries and their credentials
    Logout {
        /// Registry names
        #[arg(required = true, value_name = "HOST[:PORT]")]
        registries: Vec<String>,
    },
}

/// Flags of `registry login`.
#[derive(Debug, Args)]
pub(crate) struct RegistryLoginArgs {
    /// The registry, as written at the start of its images' names
    #[arg(value_name = "HOST[:PORT]", default_value = "docker.io")]
    registry: String,
    /// The user name [default: anonymous]
    #[arg(short, long)]
    username: Option<String>,
    /// The file with the password; '-', the default, reads it from stdin
    #[arg(
        long,
        value_name = "FILE",
        requires = "username",
        default_value = "-",
        hide_default_value = true
    )]
    password_file: PathBuf,
    /// Read the password from stdin; the same as '--password-file -'
    #[arg(long, conflicts_with = "password_file")]
    password_stdin: bool,
    /// A PEM file with the CA certificate of the registry [default: the CAs that the managers' hosts trust]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Connect without TLS: an attacker on the network path can read the password and modify anything that is
    /// not pinned by a digest
    #[arg(long, conflicts_with = "ca")]
    plain_http: bool,
}

pub(crate) async fn run(command: RegistryCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        RegistryCommand::Login(login) => self::login(login, app).await,
        RegistryCommand::Ls(filters) => resource::ls::<Registry>(app, &filters).await,
        RegistryCommand::Logout { registries } => {
            resource::rm(app, Registry::ABOUT, &registries, false).await
        }
    }
}

async fn login(login: RegistryLoginArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let ca = login.ca.as_deref().map(certificate).transpose()?;
    let password = login.username.as_ref().map(|_| password(&login.password_file));
    let request = SetRegistryRequest {
        request_id: text::new_id().to_vec(),
        registry_id: text::new_id().to_vec(),
        secret_id: text::new_id().to_vec(),
        name: login.registry.clone(),
        username: login.username.unwrap_or_default(),
        password: password.transpose()?.unwrap_or_default().to_vec(),
        ca: ca.unwrap_or_default(),
        plain_http: login.plain_http,
    };
    let mut connection = app.connect()?;
    let subject = format!("registry {}", login.registry);
    let set = connection.change_within(RequestTimeouts::BLOBS, &subject, request, Control::set_registry);
    app.show_name(&ObjectName::new(&set.await?.id, login.registry))
}

/// Reads a password, without its trailing newline.
fn password(file: &Path) -> Result<Zeroizing<Vec<u8>>, CliError> {
    let mut bytes = input::read(file, limits::MAX_SECRET_BYTES, CHECK_PATH_HINT)?.bytes;
    while bytes.last().is_some_and(|byte| matches!(byte, b'\n' | b'\r')) {
        bytes.pop();
    }
    if bytes.is_empty() {
        let help = "pass the password on stdin, or use --password-file";
        return Err(CliError::new(
            Code::BadField,
            "password",
            "the password is empty",
            help,
        ));
    }
    Ok(bytes)
}

fn certificate(path: &Path) -> Result<Vec<u8>, CliError> {
    let FileOrStdinContent {
        source: subject,
        bytes,
    } = input::read(path, limits::MAX_PEM_BYTES, CHECK_PATH_HINT)?;
    pem::certificate(&bytes).or_error(Code::BadField, subject, "specify a PEM file with one certificate")
}

fn trust(registry: &Registry) -> &'static str {
    match (registry.plain_http, registry.ca.is_empty()) {
        (true, _) => "plain HTTP",
        (false, true) => "system CAs",
        (false, false) => "a custom CA",
    }
}

/// A registry in the JSON output.
#[derive(Serialize)]
pub(crate) struct RegistryJson {
    id: String,
    name: String,
    user: String,
    trust: &'static str,
    plain_http: bool,
    secret_id: String,
    updated_by: String,
    shared_with: Vec<String>,
}

impl PrintableObject for Registry {
    type Json = RegistryJson;

    const HEADERS: &'static [&'static str] = &["NAME", "USER", "TRUST"];
    const KEYS: &'static [&'static str] = &["name", "user"];

    fn cells(&self, _: &ListItem, _: &CliInvocation<'_>) -> Vec<String> {
        let user = text::or_dash(&self.username);
        vec![self.name.clone(), user, trust(self).into()]
    }

    fn json(&self, _: &ListItem) -> RegistryJson {
        RegistryJson {
            id: text::id(&self.id),
            name: self.name.clone(),
            user: self.username.clone(),
            trust: trust(self),
            plain_http: self.plain_http,
            secret_id: text::id(&self.secret_id),
            updated_by: resource::updated_by(self).to_owned(),
            shared_with: self.shared_with.clone(),
        }
    }
}
