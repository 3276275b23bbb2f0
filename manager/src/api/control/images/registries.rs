//! External registries: connection settings and credentials. The password is stored as a regular secret that
//! is never sent to a worker.

use bulkhead_oci::ImageReference;
use bulkhead_proto::stack_name::share_command;
use bulkhead_proto::wire::{Cluster, Kind, Registry, Secret, SetRegistryRequest};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use tonic::Status;
use zeroize::Zeroizing;

use crate::api::control::change::{PlannedTransaction, new_id};
use crate::api::control::check;
use crate::api::control::object::StateObject;
use crate::api::control::workloads::secrets;
use crate::images::registry_client::{RegistryCredentials, RemoteRegistry, RemoteRegistryError};
use crate::keys::key_ring::KeyRing;
use crate::keys::secrets::owned_secret;
use crate::status_error::{error_status, internal};

/// Validates a registry's settings, and returns a client that uses them.
pub(crate) fn remote_from_request(
    request: &SetRegistryRequest,
    password: &[u8],
) -> Result<RemoteRegistry, Status> {
    // Validate the name by parsing a sample image reference.
    let named = format!("{}/x", request.name).parse::<ImageReference>();
    if !named.is_ok_and(|reference| reference.registry == request.name) {
        let why = "a registry must be HOST or HOST:PORT, as at the start of its image names";
        return Err(check::invalid("name", why));
    }
    if request.username.len() > limits::MAX_LABEL_CHARS || request.username.contains([':', '\0']) {
        return Err(check::invalid(
            "username",
            "the username is too long, or contains a colon or a NUL character",
        ));
    }
    if password.len() > limits::MAX_SECRET_BYTES || password.is_empty() != request.username.is_empty() {
        let why = "specify both a username and a password, or neither";
        return Err(check::invalid("password", why));
    }
    let login = (!request.username.is_empty()).then(|| RegistryCredentials {
        username: request.username.clone(),
        password: Zeroizing::new(password.to_vec()),
    });
    RemoteRegistry::new(&request.name, &request.ca, request.plain_http, login)
        .map_err(|error| check::invalid("ca", &error.to_string()))
}

/// Returns whether the request newly makes the managers trust another CA than the public ones for a registry, or none.
pub(crate) fn replaces_public_roots(state: &State, request: &SetRegistryRequest) -> bool {
    let is_unchanged = |old: &Registry| old.ca == request.ca && old.plain_http == request.plain_http;
    (request.plain_http || !request.ca.is_empty())
        && !state.named::<Registry>(&request.name).is_some_and(is_unchanged)
}

/// Computes the state changes that store a registry's settings, replacing any existing ones.
pub(crate) fn set(
    state: &State,
    request: &SetRegistryRequest,
    password: &[u8],
    cluster: &Cluster,
    ring: &KeyRing,
) -> Result<PlannedTransaction, Status> {
    let old = state.named::<Registry>(&request.name);
    if let Some(existing) = old.filter(|registry| registry.was_last_changed_by(&request.request_id)) {
        return Ok(PlannedTransaction::done(existing));
    }
    let id = new_id(old.map_or(&request.registry_id, |old| &old.id))?;
    let mut plan = PlannedTransaction::about(&id);
    let mut secret_id = Vec::new();
    if !password.is_empty() {
        let id = new_id(&request.secret_id)?;
        let about = ("registry-login", "registry", &*request.name);
        secret_id = id.to_vec();
        plan = plan.create(owned_secret(id, about, password, cluster, ring)?);
    }
    let new = Registry {
        id: id.to_vec(),
        name: request.name.clone(),
        username: request.username.clone(),
        secret_id,
        ca: request.ca.clone(),
        plain_http: request.plain_http,
        shared_with: old.map(|old| old.shared_with.clone()).unwrap_or_default(),
        ..Default::default()
    };
    Ok(match old {
        None => plan.create(new),
        Some(old) => {
            secrets::delete_owned_secret(plan.unless_changed(old).replace(new), state, &old.secret_id)
        }
    })
}

/// Computes the state changes that remove a registry and its password.
pub(crate) fn remove(state: &State, registry: &Registry) -> PlannedTransaction {
    let plan = PlannedTransaction::about(&registry.id)
        .unless_changed(registry)
        .delete(registry);
    secrets::delete_owned_secret(plan, state, &registry.secret_id)
}

/// Returns a client for a registry with its stored settings, or an anonymous default client if there are
/// none.
pub(crate) fn remote(
    state: &State,
    registry: &str,
    cluster: &Cluster,
    ring: &KeyRing,
) -> Result<RemoteRegistry, Status> {
    let known = state.named::<Registry>(registry).cloned().unwrap_or_default();
    let secret = state.unrestricted().by_id::<Secret>(&known.secret_id);
    let sealed = secret.and_then(|secret| secret.key().zip(secret.value.as_ref()));
    let opened = sealed
        .map(|(key, sealed)| ring.open(cluster, key, sealed))
        .transpose();
    let password = opened.map_err(|error| internal("cannot decrypt secrets", &error))?;
    let username = known.username;
    let login = password.map(|password| RegistryCredentials { username, password });
    RemoteRegistry::new(registry, &known.ca, known.plain_http, login)
        .map_err(|error| internal("has a malformed CA certificate stored for this registry", &error))
}

/// Converts a registry error to a gRPC status for the administrator. `stack` is that of a pull, and otherwise empty.
pub(crate) fn registry_error_status(registry: &str, stack: &str, error: &RemoteRegistryError) -> Status {
    // Include only the first cause; deeper ones repeat it.
    let cause = std::error::Error::source(error).map_or_else(String::new, |source| format!(": {source}"));
    let message = format!("registry {registry}: {error}{cause}");
    let login = format!("bulkhead registry login {registry}");
    let stack = if stack.is_empty() { "STACK" } else { stack };
    let share = share_command(Kind::Registry, registry, stack);
    let hint = match error {
        RemoteRegistryError::Login => format!(
            "run `{login} -u USER`; if the credentials are correct, check the image's name; a stack's deployers also need `{share}`"
        ),
        RemoteRegistryError::NotFound => format!("check the name and the tag; a private image needs `{login} -u USER`"),
        RemoteRegistryError::Dial(bulkhead_platform::net::dial::DialError::Tls { .. }) => {
            format!("for a registry with a private CA, run `{login} --ca FILE`; for one without TLS, use --plain-http")
        }
        RemoteRegistryError::NotPublic(_) => format!(
            "check the name; for a registry in a private network, in the cluster or on another port, an administrator must run `{login}` and `{share}`"
        ),
        RemoteRegistryError::NotPublicBehindProxy { .. } => format!(
            "check the name; the manager's log has the cause; for a private registry, or if the proxy inspects TLS, an administrator must run `{login}` and `{share}`"
        ),
        RemoteRegistryError::RateLimited(_) => "wait until the rate limit ends, or log in to get a higher limit".into(),
        _ => "the managers connect to registries: check their outbound network and HTTPS_PROXY, or load an archive with `bulkhead image load`".into(),
    };
    let (code, grpc) = match error {
        RemoteRegistryError::Login => (Code::RegistryLogin, tonic::Code::PermissionDenied),
        RemoteRegistryError::NotFound => (Code::RegistryFailed, tonic::Code::NotFound),
        RemoteRegistryError::RateLimited(_) => (Code::RegistryFailed, tonic::Code::ResourceExhausted),
        _ => (Code::RegistryFailed, tonic::Code::FailedPrecondition),
    };
    error_status(code, grpc, message, hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::control::testing::assert_error as is_refused;

    #[test]
    fn denied_pull_names_the_command_that_shares_the_registry() {
        let error = RemoteRegistryError::NotPublic("r.example:5000".into());
        let status = registry_error_status("r.example:5000", "shop", &error);
        is_refused(
            &status,
            Code::RegistryFailed,
            "port 443",
            "r.example:5000 --with shop",
        );
    }

    #[test]
    fn registry_name_must_be_host_with_optional_port() {
        let request = |name: &str, username: &str| SetRegistryRequest {
            name: name.into(),
            username: username.into(),
            ..Default::default()
        };
        for good in ["docker.io", "r.example:5000", "localhost", "127.0.0.1:5000"] {
            assert!(remote_from_request(&request(good, ""), b"").is_ok(), "{good}");
        }
        for bad in [
            "",
            "registry",
            "https://r.example",
            "r.example/path",
            "r.example:x",
        ] {
            let status = remote_from_request(&request(bad, ""), b"").err().expect(bad);
            is_refused(&status, Code::BadField, "HOST:PORT", "");
        }
        assert!(remote_from_request(&request("r.example", "me"), b"").is_err());
        assert!(remote_from_request(&request("r.example", "a:b"), b"x").is_err());
    }
}
