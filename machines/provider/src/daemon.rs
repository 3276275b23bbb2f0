//! `bulkhead-provider`: reports a provider's machines to the managers, and executes their orders.
//!
//! The managers are not trusted with the provider's host. They choose among the images that are on this host and signed,
//! and among the settings that the driver accepts, but they cannot make the provider execute anything else.

mod executor;
mod ledger;
pub mod process;
mod serve;
pub(crate) mod service;
pub mod supervisor;

use std::path::Path;

use bulkhead_client::context::Context;
use bulkhead_client::login::{exchange, parse_token};
use bulkhead_client::trust::pin::PinnedTrustMetadata;
use bulkhead_client::{ClientError, Code, input};
use bulkhead_identity::enrollment::join_token::JoinToken;
use bulkhead_proto::{ClusterId, limits};

use crate::host::cluster_file::ProviderSection;
use crate::host::managers::ServedManagers;
use crate::host::state::{ClusterStateDirectory, ProviderDirectory};

const LOGIN_HINT: &str = "run 'bulkhead cluster up', or pass the token of 'bulkhead user create NAME --role provisioner' with --token-file";

/// Serves the provider `name` until SIGTERM or SIGINT. The caller holds [`process::ProviderProcess::lock`].
///
/// `token_file` has a login token, and is read only if the provider has no credential yet. `managers` are further
/// addresses of the managers, which the provider stores.
pub async fn run(
    state: &ClusterStateDirectory,
    name: &str,
    section: &ProviderSection,
    token_file: Option<&Path>,
    managers: &[String],
) -> Result<(), ClientError> {
    let directory = state.provider(name);
    if state.record()?.is_some() {
        // `cluster down` removes this directory, so it must find the machines of a provider that `cluster up` has not started.
        directory.save_section_if_missing(section)?;
    }
    let context = match (stored_context(&directory), token_file) {
        (Some(context), _) => context,
        (None, Some(path)) => {
            let token = input::read(path, limits::MAX_JOIN_TOKEN_BYTES, LOGIN_HINT)?;
            ServedManagers::reset(&directory)?;
            log_in(&directory, &parse_token(token.text())?, None).await?
        }
        (None, None) => {
            let reason = "the provider has no credential on this host";
            return Err(ClientError::new(
                Code::NoContext,
                format!("provider {name}"),
                reason,
                LOGIN_HINT,
            ));
        }
    };
    context.add_managers(managers)?;
    let executor = executor::OrderExecutor::new(state, directory, section, context)?;
    Box::pin(serve::serve(&executor)).await
}

/// Returns the provider's context, if it has logged in.
pub(crate) fn stored_context(directory: &ProviderDirectory) -> Option<Context> {
    Some(directory.context()).filter(|context| context.key_file().exists())
}

/// Exchanges a login token for the provider's credential, and stores it. If `cluster` is set, the token must belong to it.
pub(crate) async fn log_in(
    directory: &ProviderDirectory,
    token: &JoinToken,
    cluster: Option<ClusterId>,
) -> Result<Context, ClientError> {
    let context = directory.contexts().create(&directory.name)?;
    let login = exchange(token, Vec::new()).await?;
    let issuer = login.credentials.certificate.subject().cluster;
    check_login((&login.name, issuer), (&directory.name, cluster))
        .map_err(|reason| ClientError::new(Code::LoginTokenRejected, "login token", reason, LOGIN_HINT))?;
    PinnedTrustMetadata::load(&directory.path, &issuer.to_string())?.expect_pin_of(token)?;
    context.save_login(login, None)?;
    Ok(context)
}

/// Compares the user and the cluster of a login with the expected ones.
///
/// The credential's cluster selects the provider's machines and its pinned trust metadata. With a token of another cluster,
/// a manager could therefore make the provider accept a new TUF root.
fn check_login(
    (user, cluster): (&str, ClusterId),
    (expected_user, expected_cluster): (&str, Option<ClusterId>),
) -> Result<(), String> {
    if let Some(expected) = expected_cluster.filter(|expected| *expected != cluster) {
        return Err(format!(
            "the token belongs to the cluster {cluster}, not to {expected}"
        ));
    }
    if user != expected_user {
        return Err(format!(
            "the token belongs to the user {user}, not to {expected_user}"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::ProviderConfig;

    use super::*;

    #[test]
    fn provider_rejects_a_login_to_another_cluster_or_as_another_user() {
        let (own, other) = (ClusterId::from_bytes([1; 16]), ClusterId::from_bytes([2; 16]));
        assert!(check_login(("local", own), ("local", Some(own))).is_ok());
        assert!(check_login(("local", other), ("local", None)).is_ok());
        assert!(check_login(("local", other), ("local", Some(own))).is_err());
        assert!(check_login(("admin", own), ("local", Some(own))).is_err());
    }

    #[test]
    fn provider_stores_its_section_but_never_replaces_a_stored_one() {
        let scratch = tempfile::tempdir().expect("create a directory");
        let directory = ProviderDirectory {
            name: "local".to_owned(),
            path: scratch.path().join("local"),
        };
        let section = |subnet: &str| {
            let value = serde_json::json!({"type": "docker", "subnet": subnet});
            ProviderSection {
                config: ProviderConfig::parse(&value, scratch.path()).expect("valid"),
                is_remote: false,
                host: None,
                environment: Vec::new(),
                images: None,
                trust_file: None,
            }
        };
        for subnet in ["192.0.2.0/24", "198.51.100.0/24"] {
            directory.save_section_if_missing(&section(subnet)).expect("save");
            assert_eq!(directory.section().expect("read"), Some(section("192.0.2.0/24")));
        }
    }
}
