//! `registry`: the addresses and logins of image registries outside the cluster.

use std::path::{Path, PathBuf};

use bulkhead_identity::pem;
use bulkhead_proto::limits;
use bulkhead_proto::object::Stored as _;
use bulkhead_proto::wire::{Listed, Registry, SetRegistryRequest};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::app::App;
use crate::connection::{Control, Patience};
use crate::input::{self, CHECK, Input};
use crate::noun::{self, Known, Shown};
use crate::output::{Filters, text};
use crate::refusal::{Code, OrRefuse as _, Refusal};

/// What can be done with registries.
#[derive(Debug, Subcommand)]
pub(crate) enum RegistryVerb {
    /// Stores the login and TLS settings of a registry, after trying them
    Login(Login),
    /// Lists the registries that the cluster knows
    #[command(visible_alias = "list")]
    Ls(Filters),
    /// Forgets registries and their passwords
    Logout {
        /// Their names
        #[arg(required = true, value_name = "HOST[:PORT]")]
        registries: Vec<String>,
    },
}

/// Flags of `registry login`.
#[derive(Debug, Args)]
pub(crate) struct Login {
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
    /// The same as '--password-file -', as Docker has it
    #[arg(long, conflicts_with = "password_file")]
    password_stdin: bool,
    /// A PEM file with the CA certificate of the registry [default: the public CAs]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Connects without TLS: anybody on the network path can read the password and change whatever is not pinned by a digest
    #[arg(long, conflicts_with = "ca")]
    plain_http: bool,
}

pub(crate) async fn run(verb: RegistryVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        RegistryVerb::Login(login) => self::login(login, app).await,
        RegistryVerb::Ls(filters) => noun::ls::<Registry>(app, &filters).await,
        RegistryVerb::Logout { registries } => {
            noun::rm(app, Registry::ABOUT, &registries, false, Known::ByName).await
        }
    }
}

async fn login(login: Login, app: &mut App<'_>) -> Result<(), Refusal> {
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
    let place = format!("registry {}", login.registry);
    let set = connection.change_within(Patience::BLOBS, &place, request, Control::set_registry);
    set.await?;
    app.print(&format!("{}\n", login.registry))
}

/// Reads a password; the end of its line is none of it.
fn password(file: &Path) -> Result<Zeroizing<Vec<u8>>, Refusal> {
    let mut bytes = input::read(file, limits::SECRET_BYTES, CHECK)?.bytes;
    while bytes.last().is_some_and(|it| matches!(it, b'\n' | b'\r')) {
        bytes.pop();
    }
    if bytes.is_empty() {
        let help = "pipe it in, or name its file with --password-file";
        return Err(Refusal::new(Code::BadField, "password", "it is empty", help));
    }
    Ok(bytes)
}

fn certificate(path: &Path) -> Result<Vec<u8>, Refusal> {
    let Input { place, bytes } = input::read(path, limits::PEM_BYTES, CHECK)?;
    pem::certificate(&bytes).or_refuse(Code::BadField, place, "name a PEM file with one certificate")
}

fn trust(it: &Registry) -> &'static str {
    match (it.plain_http, it.ca.is_empty()) {
        (true, _) => "plain HTTP",
        (false, true) => "the web's authorities",
        (false, false) => "a custom CA",
    }
}

impl Shown for Registry {
    const HEADERS: &'static [&'static str] = &["NAME", "USER", "TRUST"];
    const KEYS: &'static [&'static str] = &["name", "user"];

    fn cells(&self, _: &Listed, _: &App<'_>) -> Vec<String> {
        let user = text::or_dash(&self.username);
        vec![self.name.clone(), user, trust(self).into()]
    }

    fn json(&self, _: &Listed) -> Value {
        json!({
            "id": text::id(&self.id), "name": self.name, "user": self.username, "trust": trust(self),
            "plain_http": self.plain_http, "secret_id": text::id(&self.secret_id), "updated_by": noun::updated_by(self),
        })
    }
}
