//! Reads the secrets and configs that a stack file provides.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;

use bulkhead_compose::value::service::labels;
use bulkhead_compose::{
    ComposeApplication, InterpolationVariables, LocalFileError, ResourceDefinition, cluster_name,
    resource_content,
};
use bulkhead_proto::limits;
use bulkhead_proto::wire::StackValue;
use zeroize::{Zeroize as _, Zeroizing};

use crate::error::{ClientError, Code};

/// The values of the secrets and configs in a stack file. Each value is read once, so that the deployment
/// stores exactly the bytes that were validated.
#[derive(Default)]
pub(super) struct SecretAndConfigValues {
    pub(super) secrets: Vec<StackValue>,
    /// The template configs, which the cluster expands for each task. Other configs are uploaded with their service.
    pub(super) configs: Vec<StackValue>,
    /// The secrets that builds use, by their key in the stack file.
    pub(super) build_secrets: BTreeMap<String, Zeroizing<Vec<u8>>>,
    /// An error for each secret or config whose value could not be read.
    pub(super) errors: Vec<ClientError>,
}

impl SecretAndConfigValues {
    pub(super) fn read(application: &ComposeApplication, variables: &InterpolationVariables) -> Self {
        let mut errors = Vec::new();
        let has_findings =
            !application.errors.is_empty() || application.ungrantable_denials().next().is_some();
        let mut read = |subject: String, resource: &ResourceDefinition, limit| {
            match resource_content(application, resource, variables, limit) {
                Ok(value) => Some(value),
                // The loader has reported an unreadable or denied file already.
                Err(_) if has_findings && resource.file.is_some() => None,
                Err(error) => {
                    errors.push(value_error(subject, resource, &error));
                    None
                }
            }
        };
        let value = |name, resource: &ResourceDefinition, value| StackValue {
            name,
            value,
            labels: labels(&resource.labels),
            template: resource.template,
        };
        let specs = || application.services.iter().map(|service| &service.spec);
        let mounted: BTreeSet<&String> = specs()
            .flat_map(|spec| &spec.secrets)
            .map(|used| &used.source)
            .chain(
                specs()
                    .flat_map(|spec| &spec.ingress)
                    .map(|route| &route.certificate),
            )
            .chain(application.backup_secrets())
            .collect();
        let builds = application.services.iter().flat_map(|service| &service.build);
        let for_builds: BTreeSet<&String> = builds
            .flat_map(|build| &build.secrets)
            .map(|used| &used.source)
            .collect();
        let mut values = Self::default();
        for (key, secret) in &application.secrets {
            let is_stored = mounted.contains(key) && !secret.external;
            let name = cluster_name(&application.name, key, &application.secrets);
            if (is_stored || for_builds.contains(key))
                && let Some(content) = read(format!("secret {name}"), secret, limits::MAX_SECRET_BYTES)
            {
                let content = Zeroizing::new(content);
                if is_stored {
                    values.secrets.push(value(name, secret, content.to_vec()));
                }
                if for_builds.contains(key) {
                    values.build_secrets.insert(key.clone(), content);
                }
            }
        }
        for (key, config) in application
            .configs
            .iter()
            .filter(|(_, config)| config.template && !config.external)
        {
            let name = cluster_name(&application.name, key, &application.configs);
            if specs()
                .flat_map(|spec| &spec.configs)
                .any(|used| used.name == *key)
                && let Some(content) = read(format!("config {name}"), config, limits::MAX_CONFIG_BYTES)
            {
                values.configs.push(value(name, config, content));
            }
        }
        values.errors = errors;
        values
    }
}

impl Drop for SecretAndConfigValues {
    fn drop(&mut self) {
        self.secrets.iter_mut().for_each(|secret| secret.value.zeroize());
    }
}

fn value_error(subject: String, resource: &ResourceDefinition, error: &LocalFileError) -> ClientError {
    let (code, help) = match error {
        LocalFileError::Io(_) if resource.file.is_none() => (
            Code::BadField,
            "set the variable, or write file: PATH; to use a value that is already in the cluster, write external: true",
        ),
        LocalFileError::Io(cause) if cause.kind() == ErrorKind::FileTooLarge => {
            (Code::OverLimit, "put large data into the image")
        }
        LocalFileError::Io(_) => (Code::Unreadable, error.hint()),
        _ => (Code::Denied, error.hint()),
    };
    ClientError::new(code, subject, error.to_string(), help)
}
