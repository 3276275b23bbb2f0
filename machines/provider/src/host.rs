//! The files that describe a cluster's machines on this host: the cluster file, the state directory and the image store.

pub mod cluster_file;
pub mod environment;
pub mod image_records;
pub mod image_store;
pub(crate) mod managers;
pub mod state;

use crate::{GroupSettings, ProviderError};
use bulkhead_os_builder::OsImageError;
use bulkhead_platform::error::error_chain;
use bulkhead_proto::wire::InstanceTemplate;

use bulkhead_client::error::{ClientError, Code};

/// Returns the settings of a template in the form that drivers take.
pub fn settings_of(template: &InstanceTemplate) -> GroupSettings {
    let settings = template.settings.iter();
    settings
        .map(|label| (label.key.clone(), label.value.clone()))
        .collect()
}

/// Converts the error of the provider with this name.
pub fn provider_error(name: &str, error: &ProviderError) -> ClientError {
    let help = "check the provider's section of the cluster file; 'bulkhead-provider check' tests it";
    ClientError::new(
        Code::ProviderFailed,
        format!("provider {name}"),
        error_chain(error),
        help,
    )
}

/// Converts the error of an OS image directory.
pub fn image_error(error: OsImageError) -> ClientError {
    ClientError::new(
        error.code(),
        error.path().display().to_string(),
        error_chain(&error),
        error.hint(),
    )
}
