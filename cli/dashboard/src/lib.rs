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

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{AuditRecord, Grant, Group, Instance, ListItem};

pub use action::Action;
pub use problem::Problem;
pub use server::{Dashboard, LOGIN_LINK_LIFETIME};

/// The dashboard's access to a cluster. The CLI implements it, because it has the code of the commands.
pub trait Cluster {
    /// Returns the connection that has the user's credential.
    fn connection(&self) -> &ApiConnection;

    /// Changes the cluster as the corresponding command does with `--detach`.
    fn perform(&self, action: &Action) -> impl Future<Output = Result<(), Problem>>;
}

/// The functions with which the CLI describes objects, so that the dashboard and the commands use the same words.
#[derive(Debug, Clone, Copy)]
pub struct Descriptions {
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
