//! The fields `Secrets` and `Configs`.

use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::mount::normalize_path;
use bulkhead_proto::object::StateObject;
use bulkhead_proto::wire::{
    Config, ConfigReference, FileOwner, Network, Secret, SecretReference, ServiceSpec,
};
use serde_json::{Value, json};

use super::{Field, Written, at_mut};
use crate::error::ApiError;
use crate::object::DockerObject;
use crate::shape::Shape::{self, Count, List, Object, Text, Unsupported};
use crate::shape::{count, items, nonzero, text};
use crate::view::id;

const SECRETS: &str = "TaskTemplate.ContainerSpec.Secrets";
const CONFIGS: &str = "TaskTemplate.ContainerSpec.Configs";
const SECRETS_DIRECTORY: &str = "/run/secrets/";
const DEFAULT_OWNER: FileOwner = FileOwner {
    uid: 0,
    gid: 0,
    mode: 0o444,
};

const FILE: Shape = Object(&[("Name", Text), ("UID", Text), ("GID", Text), ("Mode", Count)]);

pub(super) const FIELDS: &[Field] = &[
    Field::new(
        SECRETS,
        List(&Object(&[
            ("File", FILE),
            ("SecretID", Text),
            ("SecretName", Text),
        ])),
        &["secrets"],
        |spec| nonzero(Value::from_iter(spec.secrets.iter().filter_map(read_secret))),
        write_secrets,
    ),
    Field::new(
        CONFIGS,
        List(&Object(&[
            ("File", FILE),
            ("ConfigID", Text),
            ("ConfigName", Text),
            ("Runtime", Unsupported("it is for Windows")),
        ])),
        &["configs"],
        |spec| nonzero(Value::from_iter(spec.configs.iter().map(read_config))),
        write_configs,
    ),
];

/// The objects that a service can refer to.
#[derive(Debug, Default)]
pub struct Catalog {
    pub secrets: Vec<Secret>,
    pub configs: Vec<Config>,
    pub networks: Vec<Network>,
}

/// Gives each reference to a secret or config both its ID and its name.
pub(super) fn resolve(document: &mut Value, catalog: &Catalog) -> Result<(), ApiError> {
    resolve_list(document, SECRETS, ["SecretID", "SecretName"], &catalog.secrets)?;
    resolve_list(document, CONFIGS, ["ConfigID", "ConfigName"], &catalog.configs)
}

fn resolve_list<T: StateObject>(
    document: &mut Value,
    path: &str,
    [id_key, name_key]: [&str; 2],
    objects: &[T],
) -> Result<(), ApiError> {
    let noun = T::ABOUT.noun;
    for reference in at_mut(document, path).as_array_mut().into_iter().flatten() {
        let (wanted_id, wanted_name) = (text(&reference[id_key]), text(&reference[name_key]));
        let found = objects.iter().find(|object| match wanted_id {
            "" => object.name() == Some(wanted_name),
            _ => id(object.id()) == wanted_id,
        });
        match found.and_then(|object| Some((id(object.id()), object.name()?))) {
            Some((id, name)) if wanted_name.is_empty() || wanted_name == name => {
                reference[id_key] = id.into();
                reference[name_key] = name.into();
            }
            Some((id, _)) => {
                return Err(ApiError::field(
                    path,
                    format!("{id} is not the ID of {noun} '{wanted_name}'"),
                ));
            }
            None if wanted_id.is_empty() => {
                return Err(ApiError::field(
                    path,
                    format!("there is no {noun} '{wanted_name}'"),
                ));
            }
            None => {} // it may have been superseded; the managers decide
        }
    }
    Ok(())
}

/// Adds the names of its secrets to a service or task. A spec itself has only the names of their files.
pub fn name_secrets(object: &mut DockerObject, secrets: &[Secret]) {
    let templates: Vec<&mut Value> = match object {
        DockerObject::Service(service) => {
            let specs = service.previous_spec.iter_mut().chain([&mut service.spec]);
            specs.map(|spec| &mut spec["TaskTemplate"]).collect()
        }
        DockerObject::Task(task) => vec![&mut task.spec],
        _ => return,
    };
    let references = templates
        .into_iter()
        .filter_map(|template| template.pointer_mut("/ContainerSpec/Secrets")?.as_array_mut());
    for reference in references.flatten() {
        let wanted = decode_id(&reference["SecretID"]).unwrap_or_default();
        let secret = secrets.iter().find(|secret| secret.id == wanted);
        reference["SecretName"] = secret.map_or("", |secret| secret.name.as_str()).into();
    }
}

pub(super) fn decode_id(value: &Value) -> Result<Vec<u8>, String> {
    base32_lower()
        .decode(text(value).as_bytes())
        .map_err(|_| format!("'{:.80}' is not an ID", text(value)))
}

fn read_file(name: &str, owner: Option<FileOwner>) -> Value {
    let FileOwner { uid, gid, mode } = owner.unwrap_or(DEFAULT_OWNER);
    json!({ "Name": name, "UID": uid.to_string(), "GID": gid.to_string(), "Mode": mode })
}

/// Returns the absolute path and the owner of a file. A relative name is in `directory`.
fn parse_file(file: &Value, directory: &str) -> Result<(String, Option<FileOwner>), String> {
    let name = file["Name"].as_str().ok_or("File.Name is missing")?;
    let directory = if name.starts_with('/') { "" } else { directory };
    let number = |key: &str| {
        file[key]
            .as_str()
            .unwrap_or("0")
            .parse::<u32>()
            .map_err(|_| format!("File.{key} must be a number"))
    };
    let owner = FileOwner {
        uid: number("UID")?,
        gid: number("GID")?,
        mode: file.get("Mode").map_or(DEFAULT_OWNER.mode, count),
    };
    Ok((normalize_path(&format!("{directory}{name}")), Some(owner)))
}

/// Returns `None` for the TLS certificate of a published port, which is not mounted.
fn read_secret(secret: &SecretReference) -> Option<Value> {
    let name = if secret.path.is_empty() {
        &secret.name
    } else {
        &secret.path
    };
    (secret.tls_port == 0)
        .then(|| json!({ "File": read_file(name, secret.owner), "SecretID": id(&secret.secret_id) }))
}

fn write_secrets(value: &Value, spec: &mut ServiceSpec) -> Written {
    let current = std::mem::take(&mut spec.secrets);
    for reference in items(value) {
        let (path, owner) = parse_file(&reference["File"], SECRETS_DIRECTORY)?;
        let (name, path) = match path.strip_prefix(SECRETS_DIRECTORY) {
            Some(name) => (name.to_owned(), String::new()),
            None => (text(&reference["SecretName"]).to_owned(), path),
        };
        let new = SecretReference {
            secret_id: decode_id(&reference["SecretID"])?,
            name,
            path,
            owner,
            ..SecretReference::default()
        };
        // A reference without an owner is stricter than it reads.
        let same = current.iter().find(|old| read_secret(old) == read_secret(&new));
        spec.secrets.push(same.cloned().unwrap_or(new));
    }
    spec.secrets
        .extend(current.into_iter().filter(|secret| secret.tls_port != 0));
    Ok(())
}

fn read_config(config: &ConfigReference) -> Value {
    json!({ "File": read_file(&config.path, config.owner), "ConfigID": id(&config.config_id), "ConfigName": config.name })
}

fn write_configs(value: &Value, spec: &mut ServiceSpec) -> Written {
    spec.configs.clear();
    for reference in items(value) {
        let (path, owner) = parse_file(&reference["File"], "/")?;
        spec.configs.push(ConfigReference {
            config_id: decode_id(&reference["ConfigID"])?,
            name: text(&reference["ConfigName"]).to_owned(),
            path,
            owner: owner.filter(|owner| *owner != DEFAULT_OWNER),
            template: false, // the managers copy it from the config
        });
    }
    Ok(())
}
