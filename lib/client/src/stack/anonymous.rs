//! Names the [anonymous volumes](crate::volume::anonymous) of a stack.
//!
//! Only a service that gets new tasks anyway is changed, so one that release 0.1 has deployed keeps its tasks and their data.
//! A service whose volumes have names differs from its stack file, and so gets the same names again.

use bulkhead_proto::wire::{DeployStackResponse, Image, ServiceSpec, StackProblem};

use super::signing::is_missing_signature;
use super::{LoadedStack, PlanOptions};
use crate::connection::ApiConnection;
use crate::volume::anonymous::{assign_names, named_mounts};
use crate::{ClientError, Code, text};

impl LoadedStack {
    /// Returns the dry run `unnamed` as it is with named volumes. Leaves the specs as they are, because the deployment may
    /// build or pull images with other volumes.
    pub(super) async fn plan_anonymous_volumes(
        &mut self,
        connection: &mut ApiConnection,
        options: &PlanOptions,
        unnamed: DeployStackResponse,
    ) -> Result<DeployStackResponse, ClientError> {
        let original = self.specs.services.clone();
        self.name_volumes(connection, &unnamed).await?;
        if self.specs.services == original {
            return Ok(unnamed);
        }
        let named = self.send_deploy(connection, options, true).await?;
        self.specs.services = original;
        let is_new =
            |problem: &&StackProblem| !is_missing_signature(problem) && !unnamed.problems.contains(problem);
        if let Some(problem) = named.problems.iter().find(is_new) {
            let code = Code::parse(&problem.code).unwrap_or(Code::Invalid);
            let subject = format!("stack {}", self.name);
            return Err(ClientError::new(code, subject, &problem.message, &problem.hint));
        }
        Ok(named)
    }

    /// Names the anonymous volumes, once the cluster has all images.
    pub(super) async fn keep_anonymous_volumes(
        &mut self,
        connection: &mut ApiConnection,
        options: &PlanOptions,
    ) -> Result<(), ClientError> {
        let unnamed = self.send_deploy(connection, options, true).await?;
        self.name_volumes(connection, &unnamed).await
    }

    /// Names the anonymous volumes of each service that gets new tasks in the dry run `unnamed`.
    async fn name_volumes(
        &mut self,
        connection: &mut ApiConnection,
        unnamed: &DeployStackResponse,
    ) -> Result<(), ClientError> {
        for change in &unnamed.changes {
            let Some(after) = change.after.as_ref().filter(|_| change.replaces_tasks) else {
                continue;
            };
            // A plan does not pull images, and assumes that the new image has the volumes of the old one.
            let declared: Vec<String> = if after.image_id.is_empty() {
                let mounts = change.before.iter().flat_map(named_mounts);
                mounts.map(|mount| mount.path.clone()).collect()
            } else {
                connection
                    .get::<Image>(&text::id(&after.image_id))
                    .await?
                    .declared_volumes()
            };
            let is_changed = |spec: &&mut ServiceSpec| spec.name == after.name;
            if let Some(spec) = self.specs.services.iter_mut().find(is_changed) {
                assign_names(spec, &declared)?;
            }
        }
        Ok(())
    }
}
