//! Registries outside of the cluster: how they are reached, and who logs in there. The password is a secret like any other, which no
//! worker is sent.

use bulkhead_proto::wire::{Cluster, Registry, Secret, SetRegistryRequest};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use tonic::Status;
use zeroize::Zeroizing;

use super::change::{Plan, new_id};
use super::object::Stored;
use super::{check, secrets};
use crate::key_ring::KeyRing;
use crate::refusal::{internal, refuse};
use crate::registry::remote::{Login, Reference, Remote, RemoteError};

/// Checks what is said of a registry, and makes it as it would be reached.
pub(super) fn asked(request: &SetRegistryRequest, password: &[u8]) -> Result<Remote, Status> {
    // What an image of it would be called.
    let named = format!("{}/x", request.name).parse::<Reference>();
    if !named.is_ok_and(|it| it.registry == request.name) {
        let why = "a registry is HOST or HOST:PORT, as it begins the names of its images";
        return Err(check::invalid("name", why));
    }
    if request.username.len() > limits::LABEL_CHARS || request.username.contains([':', '\0']) {
        return Err(check::invalid("username", "it is too long, or has a colon"));
    }
    if password.len() > limits::SECRET_BYTES || password.is_empty() != request.username.is_empty() {
        let why = "a user needs a password, and a password needs a user";
        return Err(check::invalid("password", why));
    }
    let login = (!request.username.is_empty()).then(|| Login {
        username: request.username.clone(),
        password: Zeroizing::new(password.to_vec()),
    });
    Remote::new(&request.name, &request.ca, request.plain_http, login)
        .map_err(|error| check::invalid("ca", &error.to_string()))
}

/// Keeps how a registry is reached, in place of what was known of it.
pub(super) fn set(
    state: &State,
    request: &SetRegistryRequest,
    password: &[u8],
    cluster: &Cluster,
    ring: &KeyRing,
) -> Result<Plan, Status> {
    let old = state.named::<Registry>(&request.name);
    if let Some(made) = old.filter(|it| it.was_made_by(&request.request_id)) {
        return Ok(Plan::done(made));
    }
    let id = new_id(old.map_or(&request.registry_id, |old| &old.id))?;
    let mut plan = Plan::about(&id);
    let mut secret_id = Vec::new();
    if !password.is_empty() {
        let id = new_id(&request.secret_id)?;
        let about = ("registry-login", "registry", &*request.name);
        secret_id = id.to_vec();
        plan = plan.create(secrets::of_object(id, about, password, cluster, ring)?);
    }
    let new = Registry {
        id: id.to_vec(),
        name: request.name.clone(),
        username: request.username.clone(),
        secret_id,
        ca: request.ca.clone(),
        plain_http: request.plain_http,
        ..Default::default()
    };
    Ok(match old {
        None => plan.create(new),
        Some(old) => secrets::without(plan.unless_changed(old).replace(new), state, &old.secret_id),
    })
}

/// Forgets a registry, and its password with it.
pub(super) fn remove(state: &State, registry: &Registry) -> Plan {
    let plan = Plan::about(&registry.id)
        .unless_changed(registry)
        .delete(registry);
    secrets::without(plan, state, &registry.secret_id)
}

/// The registry of an image, as the cluster knows it; one that it does not know is reached as everybody reaches it.
pub(super) fn remote(
    state: &State,
    registry: &str,
    cluster: &Cluster,
    ring: &KeyRing,
) -> Result<Remote, Status> {
    let known = state.named::<Registry>(registry).cloned().unwrap_or_default();
    let secret = state.by_id::<Secret>(&known.secret_id);
    let sealed = secret.and_then(|it| it.key().zip(it.value.as_ref()));
    let opened = sealed
        .map(|(key, sealed)| ring.open(cluster, key, sealed))
        .transpose();
    let password = opened.map_err(|error| internal("cannot open secrets", &error))?;
    let username = known.username;
    let login = password.map(|password| Login { username, password });
    Remote::new(registry, &known.ca, known.plain_http, login)
        .map_err(|error| internal("holds a malformed certificate", &error))
}

/// What an operator hears when a registry gives nothing.
pub(super) fn refused(registry: &str, error: &RemoteError) -> Status {
    // The first cause says it; what is below repeats it.
    let cause = std::error::Error::source(error).map_or_else(String::new, |it| format!(": {it}"));
    let message = format!("registry {registry}: {error}{cause}");
    let login = format!("bulkhead registry login {registry}");
    let hint = match error {
        RemoteError::Login => format!("`{login} -u USER`; where the login is right, check the image's name"),
        RemoteError::NotFound => format!("check the name and the tag; a private image needs `{login} -u USER`"),
        RemoteError::Dial(bulkhead_identity::DialError::Tls { .. }) => {
            format!("a registry with a certificate of your own: `{login} --ca FILE`; one without any: --plain-http")
        }
        RemoteError::Limited(_) => "wait that long, or log in: registries allow more requests after a login".into(),
        _ => "the managers connect to registries: check their outbound network, or load an archive with `bulkhead image load`".into(),
    };
    let (code, grpc) = match error {
        RemoteError::Login => (Code::RegistryLogin, tonic::Code::PermissionDenied),
        RemoteError::NotFound => (Code::RegistryFails, tonic::Code::NotFound),
        RemoteError::Limited(_) => (Code::RegistryFails, tonic::Code::ResourceExhausted),
        _ => (Code::RegistryFails, tonic::Code::FailedPrecondition),
    };
    refuse(code, grpc, message, hint)
}

#[cfg(test)]
mod tests {
    use super::super::testing::refused as is_refused;
    use super::*;

    #[test]
    fn a_registry_is_named_as_its_images_begin() {
        let request = |name: &str, username: &str| SetRegistryRequest {
            name: name.into(),
            username: username.into(),
            ..Default::default()
        };
        for good in ["docker.io", "r.example:5000", "localhost", "127.0.0.1:5000"] {
            assert!(asked(&request(good, ""), b"").is_ok(), "{good}");
        }
        for bad in [
            "",
            "registry",
            "https://r.example",
            "r.example/path",
            "r.example:x",
        ] {
            let refusal = asked(&request(bad, ""), b"").err().expect(bad);
            is_refused(&refusal, Code::BadField, "HOST:PORT", "");
        }
        assert!(asked(&request("r.example", "me"), b"").is_err());
        assert!(asked(&request("r.example", "a:b"), b"x").is_err());
    }
}
