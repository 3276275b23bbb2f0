//! A stack file after merging and with its variables filled in, as `bulkhead stack config` prints it.
//!
//! Times are in milliseconds, sizes in bytes. What the file does not say is left out, and is the cluster's default then.

use std::collections::BTreeMap;

use bulkhead_proto::wire::ServiceSpec;
use serde::Serialize;
use serde_json::{Map, Value};

use super::finding::Finding;

/// Names with texts.
pub(crate) type Texts = BTreeMap<String, String>;
/// What stands beside the services, by its names in the file.
pub(crate) type Resources = BTreeMap<String, Resource>;

/// A stack file, whole.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Application {
    /// Of this form.
    pub(crate) format: u32,
    /// The stack file's name.
    pub(crate) file: String,
    /// The name that the file gives the stack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    pub(crate) errors: Vec<Finding>,
    pub(crate) services: Vec<Service>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) networks: Resources,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) volumes: Resources,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) configs: Resources,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) secrets: Resources,
    pub(crate) refused: Vec<Finding>,
    pub(crate) warned: Vec<Finding>,
}

impl Application {
    /// Whether the cluster keeps a config under its name. Others travel along with their service.
    pub(crate) fn keeps_config(&self, name: &str) -> bool {
        let config = self.configs.get(name);
        config.is_some_and(|it| it.external || it.template)
    }

    /// What it asks for that no task may have here.
    pub(crate) fn never_granted(&self) -> impl Iterator<Item = &Finding> {
        self.refused.iter().filter(|it| !it.is_grantable)
    }
}

/// A service, as far as it follows from what the file says of it alone.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Service {
    pub(crate) name: String,
    /// What `stack config` shows of it.
    #[serde(flatten)]
    pub(crate) shown: Map<String, Value>,
    /// What becomes of it. Everything that it names is called as in the file.
    #[serde(skip)]
    pub(crate) spec: ServiceSpec,
    /// Files and folders beside the stack file, which travel along.
    #[serde(skip)]
    pub(crate) beside: Vec<Beside>,
    /// What the cluster does otherwise.
    #[serde(skip)]
    pub(crate) notes: Vec<String>,
    /// Why it cannot be deployed, though the file is good.
    #[serde(skip)]
    pub(crate) mistakes: Vec<String>,
}

/// A file or folder beside the stack file, and where the tasks have it.
#[derive(Debug, Clone)]
pub(crate) struct Beside {
    pub(crate) source: String,
    pub(crate) target: String,
}

/// A network, volume, config or secret.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct Resource {
    /// It is there already.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) external: bool,
    /// Its name in the cluster, if that is said.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) name: String,
    /// A network without a way out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) internal: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) driver_opts: Texts,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) labels: Texts,
    /// Where the content comes from, as it is written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) file: Option<String>,
    /// The variable that has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) environment: Option<String>,
    /// Places in it are filled in for each task.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) template: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) content: Option<String>,
}

impl Resource {
    /// An option of its driver; empty if the file does not give it.
    pub(crate) fn option(&self, name: &str) -> &str {
        self.driver_opts.get(name).map_or("", String::as_str)
    }

    /// Whether it is the network that Docker has for programs of the host.
    pub(crate) fn is_of_host(&self) -> bool {
        self.external && self.name == "host"
    }
}
