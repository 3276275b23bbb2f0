//! Lists the revisions of a stack, and restores one.

use std::collections::BTreeMap;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{DeployStackRequest, RevisionState, Service};
use serde::Serialize;

use super::{Deployment, ObjectChange, ServiceChange, conflicts};
use crate::connection::Control;
use crate::{Client, ClientError, Code, service, text};

/// One deployment of a stack.
#[derive(Debug, Clone)]
pub struct Revision {
    /// Its number, from 1.
    pub number: u64,
    /// The user who deployed it.
    pub user: String,
    /// When it was committed, in Unix milliseconds.
    pub created_at: i64,
    /// How it has ended.
    pub result: RevisionResult,
    /// Why it failed, or which revision it restores.
    pub message: String,
}

/// How a deployment has ended. If its services differ, the later variant applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RevisionResult {
    /// It has not ended.
    InProgress,
    /// Its services became healthy, and its jobs succeeded.
    Succeeded,
    /// A later deployment or update was committed before it ended.
    Superseded,
    /// It failed, and no service had a spec to return to.
    Failed,
    /// It failed, and the services returned to their previous specs.
    RolledBack,
}

impl Client {
    /// Returns the revisions that the services of a stack keep, newest first.
    ///
    /// # Errors
    /// [`Code::NotFound`] if the stack has no service, and [`Code::Unsupported`] at feature version 1.
    pub async fn history(&mut self, stack: &str) -> Result<Vec<Revision>, ClientError> {
        let subject = format!("stack {stack}");
        Box::pin(
            self.connection
                .require_feature(GatedFeature::StackRevisions, &subject),
        )
        .await?;
        let mut services: Vec<Service> = self.connection.all().await?;
        services.retain(|found| service::newest(found).stack == stack);
        if services.is_empty() {
            let help = "'bulkhead stack ls' lists the stacks";
            return Err(ClientError::new(
                Code::NotFound,
                subject,
                "no stack has this name",
                help,
            ));
        }
        let mut revisions: BTreeMap<u64, Revision> = BTreeMap::new();
        for part in services.into_iter().flat_map(|found| found.revisions) {
            let result = match part.state() {
                RevisionState::Unspecified => RevisionResult::InProgress,
                RevisionState::Succeeded => RevisionResult::Succeeded,
                RevisionState::Superseded => RevisionResult::Superseded,
                RevisionState::Failed => RevisionResult::Failed,
                RevisionState::RolledBack => RevisionResult::RolledBack,
            };
            if revisions
                .get(&part.number)
                .is_some_and(|known| known.result >= result)
            {
                continue;
            }
            let message = if part.rollback_to != 0 && part.message.is_empty() {
                format!("restores revision {}", part.rollback_to)
            } else {
                part.message
            };
            let revision = Revision {
                number: part.number,
                user: part.user,
                created_at: part.created_at,
                result,
                message,
            };
            revisions.insert(revision.number, revision);
        }
        Ok(revisions.into_values().rev().collect())
    }

    /// Returns the services of a stack to the specs of a revision that succeeded. Jobs do not run again.
    ///
    /// # Errors
    /// [`Code::NotFound`] if the stack does not have that revision anymore. [`Code::Invalid`] if its local files
    /// conflict with what a task has written to a volume, or if only a job would apply them.
    pub async fn roll_back(
        &mut self,
        stack: &str,
        revision: std::num::NonZeroU64,
    ) -> Result<Deployment, ClientError> {
        let subject = format!("stack {stack}");
        Box::pin(
            self.connection
                .require_feature(GatedFeature::StackRevisions, &subject),
        )
        .await?;
        let request = |dry_run: bool| DeployStackRequest {
            request_id: text::new_id().to_vec(),
            stack: stack.to_owned(),
            rollback_to: revision.get(),
            dry_run,
            ..DeployStackRequest::default()
        };
        let planned = Box::pin(
            self.connection
                .change(&subject, request(true), Control::deploy_stack),
        )
        .await?
        .changes;
        let mut current: Vec<Service> = self.connection.all().await?;
        current.retain(|found| !found.removing && service::newest(found).stack == stack);
        Box::pin(conflicts::check_rollback(
            &mut self.connection,
            &current,
            revision.get(),
            &planned,
        ))
        .await?;
        let response = self
            .connection
            .change(&subject, request(false), Control::deploy_stack)
            .await?;
        let kept = response.changes.iter().filter(|change| change.orphaned);
        let kept = Vec::from_iter(kept.filter_map(|change| Some(&change.before.as_ref()?.name)));
        let services: Vec<Service> = self.connection.all().await?;
        let specs = services
            .iter()
            .filter(|found| !found.removing)
            .map(service::newest);
        let restored = specs.filter(|spec| spec.stack == stack && !kept.contains(&&spec.name));
        let service_names = restored.map(|spec| spec.name).collect();
        Ok(Deployment {
            copies: Default::default(),
            stack: stack.to_owned(),
            index: response.index,
            revision: response.revision,
            jobs: Vec::new(),
            service_names,
            volumes: Vec::new(),
            objects: response.object_changes.iter().map(ObjectChange::of).collect(),
            services: response.changes.iter().map(ServiceChange::of).collect(),
        })
    }
}
