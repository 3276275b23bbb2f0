//! Connects the dashboard to the cluster, and performs its actions with the code of the corresponding commands.

use bulkhead_client::connection::ApiConnection;
use bulkhead_proto::wire::{Availability, NodeChange, Service, ServiceSpec};
use bulkhead_web::{Action, Cluster, Problem};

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

    async fn send(&self, action: &Action) -> Result<(), CliError> {
        let connection = &mut self.first_connection.reopen()?;
        let drain = node::availability_update(Availability::Drain);
        let activate = node::availability_update(Availability::Active);
        match action {
            Action::Scale { service, replicas } => {
                update(connection, service, |spec| spec.replicas = *replicas).await
            }
            Action::Restart { service } => update(connection, service, |spec| spec.force_update += 1).await,
            Action::RollBack { service, to } => {
                let found: Service = connection.get(service).await?;
                Box::pin(service::send_rollback(connection, &found, Some(*to)))
                    .await
                    .map(drop)
            }
            Action::Drain { node } => node::send_update(connection, node, drain).await.map(drop),
            Action::Activate { node } => node::send_update(connection, node, activate).await.map(drop),
            Action::Approve { node } => decide(connection, node, NodeChange::Approve).await,
            Action::Reject { node } => decide(connection, node, NodeChange::Reject).await,
        }
    }
}

impl Cluster for DashboardCluster {
    fn connection(&self) -> &ApiConnection {
        &self.first_connection
    }

    async fn perform(&self, action: &Action) -> Result<(), Problem> {
        Box::pin(self.send(action)).await.map_err(Problem::from)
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
