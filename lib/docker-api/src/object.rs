//! The objects that the API lists, and their lookup by ID or name.

use serde::Serialize;

use crate::query::url_decode;
use crate::response::{
    DockerNetwork, DockerVolume, ImageSummary, Labels, SwarmConfig, SwarmNode, SwarmSecret, SwarmService,
    SwarmTask,
};

/// A cluster object in Docker's format.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(untagged)]
pub enum DockerObject {
    Service(Box<SwarmService>),
    Task(Box<SwarmTask>),
    Node(Box<SwarmNode>),
    Network(DockerNetwork),
    Secret(SwarmSecret),
    Config(SwarmConfig),
    Volume(DockerVolume),
    Image(ImageSummary),
}

impl DockerObject {
    /// Returns the ID, which is empty for a volume.
    pub fn id(&self) -> &str {
        match self {
            Self::Service(service) => &service.meta.id,
            Self::Task(task) => &task.meta.id,
            Self::Node(node) => &node.meta.id,
            Self::Network(network) => &network.id,
            Self::Secret(secret) => &secret.meta.id,
            Self::Config(config) => &config.meta.id,
            Self::Image(image) => &image.id,
            Self::Volume(_) => "",
        }
    }

    /// Returns the name, which is empty for a task or an image.
    pub fn name(&self) -> &str {
        match self {
            Self::Service(service) => &service.spec.name,
            Self::Node(node) => &node.description.hostname,
            Self::Network(network) => &network.name,
            Self::Secret(secret) => &secret.spec.name,
            Self::Config(config) => &config.spec.name,
            Self::Volume(volume) => &volume.name,
            Self::Task(_) | Self::Image(_) => "",
        }
    }

    pub(crate) fn labels(&self) -> &Labels {
        match self {
            Self::Service(service) => &service.spec.labels,
            Self::Task(task) => &task.labels,
            Self::Node(node) => &node.spec.labels,
            Self::Network(network) => &network.labels,
            Self::Secret(secret) => &secret.spec.labels,
            Self::Config(config) => &config.spec.labels,
            Self::Volume(volume) => &volume.labels,
            Self::Image(image) => &image.labels,
        }
    }

    /// Returns the service, or `None` for another kind of object.
    pub(crate) fn as_service(&self) -> Option<&SwarmService> {
        let Self::Service(service) = self else { return None };
        Some(service)
    }

    /// Returns the task, or `None` for another kind of object.
    pub fn as_task(&self) -> Option<&SwarmTask> {
        let Self::Task(task) = self else { return None };
        Some(task)
    }

    /// Returns the node, or `None` for another kind of object.
    pub(crate) fn as_node(&self) -> Option<&SwarmNode> {
        let Self::Node(node) = self else { return None };
        Some(node)
    }

    /// Returns the network, or `None` for another kind of object.
    pub(crate) fn as_network(&self) -> Option<&DockerNetwork> {
        let Self::Network(network) = self else { return None };
        Some(network)
    }

    /// Returns the volume, or `None` for another kind of object.
    pub(crate) fn as_volume(&self) -> Option<&DockerVolume> {
        let Self::Volume(volume) = self else { return None };
        Some(volume)
    }

    /// Returns the image, or `None` for another kind of object.
    pub(crate) fn as_image(&self) -> Option<&ImageSummary> {
        let Self::Image(image) = self else { return None };
        Some(image)
    }
}

/// Finds an object by its ID, its name or a unique prefix of its ID. `selector` is URL-encoded.
pub fn find_by_selector<'a>(objects: &'a [DockerObject], selector: &str) -> Option<&'a DockerObject> {
    let selector = url_decode(selector);
    let exact_match = objects
        .iter()
        .find(|object| object.id() == selector || object.name() == selector);
    let mut prefix_matches = objects.iter().filter(|object| object.id().starts_with(&selector));
    exact_match.or_else(|| prefix_matches.next().filter(|_| prefix_matches.next().is_none()))
}
