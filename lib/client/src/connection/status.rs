//! Requests the status of the cluster, and the roles of the current user.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::{ClusterStatus, GetClusterStatusRequest, GetCurrentUserRequest};
use futures::future::join_all;

use super::retry::root_cause;
use super::{ApiConnection, Control};
use crate::context::is_name;
use crate::error::{ClientError, from_status};

/// The result of a status request to one manager.
#[derive(Debug)]
pub struct ManagerStatusResult {
    /// The manager's name, or its address if the name is unknown.
    pub who: String,
    /// The status, or the error message.
    pub status: Result<ClusterStatus, String>,
}

impl ApiConnection {
    /// Returns the cluster status, even if the manager that responds is not up to date.
    pub async fn status(&mut self) -> Result<ClusterStatus, ClientError> {
        let request = GetClusterStatusRequest {};
        self.query("cluster status", request, Control::get_cluster_status)
            .await
    }

    /// Fails unless the cluster has enabled `feature`. Call this before sending a field that an older manager would ignore.
    pub async fn require_feature(&mut self, feature: GatedFeature, subject: &str) -> Result<(), ClientError> {
        let enabled = feature.require(self.status().await?.feature_version);
        enabled.map_err(|error| from_status(&tonic::Status::from(error), subject))
    }

    /// Returns the name and the roles of the current user.
    pub async fn access(&mut self) -> Result<UserAccess, ClientError> {
        let user = self
            .query(
                "current user",
                GetCurrentUserRequest {},
                Control::get_current_user,
            )
            .await?;
        Ok(UserAccess::new(&user.name, &user.bindings))
    }

    /// Requests the cluster status from each known manager.
    pub async fn each_status(&mut self) -> Result<Vec<ManagerStatusResult>, ClientError> {
        // The list of managers comes from the latest status.
        let members = self.status().await?.members;
        let mut all: Vec<ManagerStatusResult> = Vec::new();
        let statuses = join_all((0..self.endpoints.len()).map(|at| self.probe(at))).await;
        for (status, endpoint) in statuses.into_iter().zip(&self.endpoints) {
            let status = status.map_err(|status| root_cause(&status));
            // For a local socket, only the response identifies the manager.
            let member = members.iter().find(|member| match &status {
                Ok(status) => member.node_id == status.node_id,
                Err(_) => member.address == endpoint.address,
            });
            let who = member.map_or(&endpoint.address, |member| &member.name).clone();
            // A name that no manager advertises is an alias, or belonged to a former manager.
            let is_alias =
                is_name(&endpoint.address) && members.iter().all(|member| member.address != endpoint.address);
            let is_redundant = status.is_err() || all.iter().any(|result| result.who == who);
            if !(self.credential.is_some() && is_alias && is_redundant) {
                all.push(ManagerStatusResult { who, status });
            }
        }
        for who in members.into_iter().map(|member| member.name) {
            if all.iter().all(|result| result.who != who) {
                let status = Err("the manager is not reachable through this connection".to_owned());
                all.push(ManagerStatusResult { who, status });
            }
        }
        Ok(all)
    }
}
