//! The dashboard that `bulkhead ui` serves on loopback, with the user's own credential.
//!
//! `mirror` keeps a copy of the cluster state (`model`), and `fetch` requests further data while a page shows it. `pages`
//! renders HTML from both without any I/O. `server` authenticates the browser, and sends it each page again when the
//! page changes.

mod action;
mod context;
mod fetch;
mod health;
mod mirror;
mod model;
mod pages;
mod problem;
mod query;
mod route;
mod server;
mod store;
mod ui;

use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{AuditRecord, ClusterStatus, Grant, Group, Instance, ListItem, ServiceSpec};
use tonic::transport::Channel;

pub use action::Action;
pub use problem::Problem;
pub use server::{Dashboard, LOGIN_LINK_LIFETIME};

/// The client of one manager's API.
type Control = ControlClient<Channel>;

/// The dashboard's access to a cluster. The CLI implements it, because it holds the credential.
pub trait Cluster {
    /// Selects a manager, renews the credential if that is due, and returns a client for that manager.
    fn connect(&self) -> impl Future<Output = Result<ControlClient<Channel>, Problem>>;

    /// Adopts the root CAs in `status`, and returns whether the credential should be renewed by connecting again.
    fn review_credential(&self, status: &ClusterStatus) -> bool;

    /// Changes the cluster as the corresponding command does with `--detach`.
    fn perform(&self, action: &Action) -> impl Future<Output = Result<(), Problem>>;
}

/// The functions with which the CLI describes objects, so that the dashboard and the commands use the same words.
#[derive(Debug, Clone, Copy)]
pub struct Descriptions {
    /// Returns a line for each difference between an old and a new spec, without the values of environment variables.
    pub spec_diff: fn(&ServiceSpec, &ServiceSpec) -> Vec<String>,
    /// Returns the state of an object after a change.
    pub event_detail: fn(&Any) -> String,
    /// Returns who caused an audit record.
    pub audit_actor: fn(&AuditRecord) -> String,
    /// Returns the details of an audit record.
    pub audit_detail: fn(&AuditRecord) -> String,
    /// Returns the host resource that a grant allows.
    pub granted_resource: fn(&Grant) -> String,
    /// Returns the state of a group, given its entry in a list.
    pub group_state: fn(&Group, &ListItem) -> &'static str,
    /// Returns the phase of a group's instance.
    pub instance_phase: fn(&Instance) -> &'static str,
}
