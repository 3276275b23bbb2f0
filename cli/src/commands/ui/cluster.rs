//! Connects the dashboard to the cluster, and performs its actions with the code of the corresponding commands.

use bulkhead_proto::object::with_task_template;
use bulkhead_proto::wire::{Availability, ClusterStatus, NodeChange, ServiceSpec};
use bulkhead_web::{Action, Cluster, Problem};
use tonic::Response;

use crate::client::connection::{ApiConnection, Control, RequestSideEffect, RequestTimeouts};
use crate::commands::{node, service};
use crate::error::CliError;

/// The cluster that the command has selected.
#[derive(Debug)]
pub(super) struct DashboardCluster {
    first_connection: ApiConnection,
}

impl DashboardCluster {
    pub(super) fn new(first_connection: ApiConnection) -> Self {
        Self { first_connection }
    }

    /// Returns the name by which the user knows the cluster.
    pub(super) fn name(&self) -> String {
        match self.first_connection.credential() {
            Some(credential) => credential.context_name().unwrap_or("cluster").to_owned(),
            None => "local socket".to_owned(),
        }
    }

    /// Connects as a new command would, with the current certificate and the latest addresses of the managers.
    fn new_connection(&self) -> Result<ApiConnection, CliError> {
        match self.first_connection.credential() {
            Some(credential) => ApiConnection::with_credential(credential),
            None => Ok(self.first_connection.clone()),
        }
    }

    async fn send(&self, action: &Action) -> Result<(), CliError> {
        let connection = &mut self.new_connection()?;
        let drain = node::availability_update(Availability::Drain);
        let activate = node::availability_update(Availability::Active);
        match action {
            Action::Scale { service, replicas } => {
                update(connection, service, |spec| spec.replicas = *replicas).await
            }
            Action::Restart { service } => update(connection, service, |spec| spec.force_update += 1).await,
            Action::RollBack { service, to } => {
                let older = Box::new(service::rollback_spec(
                    &connection.get(service).await?,
                    Some(*to),
                )?);
                update(connection, service, |spec| {
                    *spec = with_task_template(spec, &older)
                })
                .await
            }
            Action::Drain { node } => node::send_update(connection, node, drain).await.map(drop),
            Action::Activate { node } => node::send_update(connection, node, activate).await.map(drop),
            Action::Approve { node } => decide(connection, node, NodeChange::Approve).await,
            Action::Reject { node } => decide(connection, node, NodeChange::Reject).await,
        }
    }
}

impl Cluster for DashboardCluster {
    async fn connect(&self) -> Result<Control, Problem> {
        let mut connection = self.new_connection().map_err(problem)?;
        let timeouts = RequestTimeouts::default();
        let client = async |control| Ok(Response::new(control));
        let selected = connection.call(RequestSideEffect::Read, timeouts, "managers", client);
        Box::pin(selected).await.map_err(problem)
    }

    fn review_credential(&self, status: &ClusterStatus) -> bool {
        let credential = self.first_connection.credential();
        credential.is_some_and(|credential| credential.review(status))
    }

    async fn perform(&self, action: &Action) -> Result<(), Problem> {
        Box::pin(self.send(action)).await.map_err(problem)
    }
}

async fn update(
    connection: &mut ApiConnection,
    id: &str,
    change: impl Fn(&mut ServiceSpec),
) -> Result<(), CliError> {
    let change = |spec: &mut ServiceSpec| {
        change(spec);
        Ok(())
    };
    Box::pin(service::apply(connection, id, change)).await.map(drop)
}

async fn decide(connection: &mut ApiConnection, id: &str, change: NodeChange) -> Result<(), CliError> {
    node::send_node_change(connection, id, change, (false, false))
        .await
        .map(drop)
}

fn problem(error: CliError) -> Problem {
    Problem::new(error.code(), error.reason(), error.help())
}
