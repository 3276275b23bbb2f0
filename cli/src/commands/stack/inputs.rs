//! Reads the secrets and configs that a stack file provides, and describes everything that the stack has read.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bulkhead_compose::value::service::labels;
use bulkhead_compose::{
    ComposeApplication, InterpolationVariables, LocalFileError, ResourceDefinition, cluster_name,
    resource_content,
};
use bulkhead_proto::limits;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::StackValue;
use zeroize::{Zeroize as _, Zeroizing};

use super::LoadedStack;
use crate::error::{CliError, Code};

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
    pub(super) errors: Vec<CliError>,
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

fn value_error(subject: String, resource: &ResourceDefinition, error: &LocalFileError) -> CliError {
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
    CliError::new(code, subject, error.to_string(), help)
}

impl LoadedStack {
    /// Returns a line for each local file that the stack reads, and one for the user's environment variables.
    pub(super) fn describe_inputs(&self) -> Vec<String> {
        let directory = self.directory.canonicalize().unwrap_or_default();
        let describe = |path: PathBuf| {
            let shown = match path.strip_prefix(&directory) {
                Ok(relative) => Path::new(".").join(relative),
                Err(_) => path.clone(),
            };
            let what = if path.is_dir() { "directory" } else { "file" };
            format!("reads the {what} {}", printable(&shown.to_string_lossy()))
        };
        let paths = self.application.file_access.paths_read();
        let mut lines: Vec<String> = paths.into_iter().map(describe).collect();
        let names = Vec::from_iter(self.variables.names_read());
        if !names.is_empty() {
            lines.push(format!(
                "reads the environment variables {}",
                printable(&names.join(", "))
            ));
        }
        lines
    }
}
