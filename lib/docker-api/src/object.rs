//! The objects that the API lists, and their lookup by ID or name.

use serde::Serialize;

use crate::response::{
    DockerNetwork, DockerVolume, ImageSummary, Labels, SwarmConfig, SwarmNode, SwarmSecret, SwarmService,
    SwarmTask,
};
use crate::shape::{flag, text};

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

    /// Returns the name, which is empty for an image.
    pub fn name(&self) -> &str {
        match self {
            Self::Service(service) => text(&service.spec["Name"]),
            Self::Node(node) => &node.description.hostname,
            Self::Network(network) => &network.name,
            Self::Secret(secret) => &secret.spec.name,
            Self::Config(config) => &config.spec.name,
            Self::Volume(volume) => &volume.name,
            Self::Task(task) => &task.name,
            Self::Image(_) => "",
        }
    }

    pub(crate) fn labels(&self) -> &Labels {
        match self {
            Self::Service(service) => &service.labels,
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

    /// Returns whether the object is a service or task with a terminal.
    pub fn has_terminal(&self) -> bool {
        let template = self
            .as_service()
            .map(|service| &service.spec["TaskTemplate"])
            .or(self.as_task().map(|task| &task.spec));
        template.is_some_and(|template| flag(&template["ContainerSpec"]["TTY"]))
    }
}

/// Finds an object by its ID, its name or a unique prefix of its ID. The name of a service matches in any case.
pub(crate) fn find_by_selector<'a>(objects: &'a [DockerObject], selector: &str) -> Option<&'a DockerObject> {
    let is_named = |object: &DockerObject| match object.as_service() {
        Some(_) => object.name().eq_ignore_ascii_case(selector),
        None => object.name() == selector,
    };
    find(objects, selector, |object| object.id().to_owned(), is_named)
}

/// Finds the object with the ID `selector`, or else the one that `is_named`, or else the only one whose ID starts with it.
pub(crate) fn find<'a, T>(
    objects: &'a [T],
    selector: &str,
    id: impl Fn(&T) -> String,
    is_named: impl Fn(&T) -> bool,
) -> Option<&'a T> {
    let mut by_prefix = objects
        .iter()
        .filter(|object| !selector.is_empty() && id(object).starts_with(selector));
    let only = by_prefix.next().filter(|_| by_prefix.next().is_none());
    only.filter(|object| id(object) == selector)
        .or_else(|| objects.iter().find(|object| is_named(object)))
        .or(only)
}
