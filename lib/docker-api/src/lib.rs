//! The Swarm subset of the Docker Engine API: its types, and the translation to and from Bulkhead's objects.
//!
//! Two servers use this crate. `bulkhead api docker` serves a user's tools on a Unix socket, and the proxy
//! serves the read-only discovery API to tasks.
//!
//! - [`request`] and [`response`] define the JSON bodies.
//! - [`view`], [`events`] and [`logs`] convert from Bulkhead to Docker.
//! - [`service`] converts service specs in both directions.
//! - [`serve`] and [`handle_get`] implement the HTTP server and the read-only endpoints.
//!
//! This crate never contacts a manager: a [`ClusterStateReader`] supplies the objects.

mod error;
pub mod events;
mod filter;
pub mod logs;
mod object;
mod query;
pub mod request;
pub mod response;
mod server;
pub mod service;
mod shape;
pub mod view;

pub use error::ApiError;
pub use filter::{list_filtered, list_prunable};
pub use object::DockerObject;
pub use query::{QueryParameters, url_decode};
pub use server::{
    Body, ClusterStateReader, handle_get, inspect, json_body, kind_for_segment, path_segments, serve,
};

/// The Docker Engine API version that responses conform to.
pub const API_VERSION: &str = "1.41";

/// The label with which Docker marks the objects of a stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// The label with which Docker marks a volume that was created without a name.
pub const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

/// Docker's name for the template engine of a config.
const TEMPLATE_ENGINE: &str = "golang";
