//! Lists the revisions of a stack, and restores one.

use std::collections::BTreeMap;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{DeployStackRequest, RevisionState, Service, StackRevision};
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

impl RevisionResult {
    /// Returns the result of the revision `number`, given all `services` of its stack.
    ///
    /// The leader can record a failure in several transactions. Until the last one, a service may have yet to start its rollback,
    /// so the revision is still in progress.
    pub(crate) fn of(services: &[Service], number: u64) -> Self {
        let parts = services.iter().flat_map(|service| &service.revisions);
        let results = parts.filter(|part| part.number == number).map(Self::of_part);
        let has_undecided_part = services
            .iter()
            .filter(|service| !service.removing)
            .filter_map(Service::fallible_revision)
            .any(|part| part.number == number);
        match results.max() {
            Some(Self::Failed | Self::RolledBack) if has_undecided_part => Self::InProgress,
            result => result.unwrap_or(Self::Superseded),
        }
    }

    fn of_part(part: &StackRevision) -> Self {
        match part.state() {
            RevisionState::Unspecified => Self::InProgress,
            RevisionState::Succeeded => Self::Succeeded,
            RevisionState::Superseded => Self::Superseded,
            RevisionState::Failed => Self::Failed,
            RevisionState::RolledBack => Self::RolledBack,
        }
    }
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
        for part in services.iter().flat_map(|found| &found.revisions) {
            let result = RevisionResult::of_part(part);
            if revisions
                .get(&part.number)
                .is_some_and(|known| known.result >= result)
            {
                continue;
            }
            let message = if part.rollback_to != 0 && part.message.is_empty() {
                format!("restores revision {}", part.rollback_to)
            } else {
                part.message.clone()
            };
            let revision = Revision {
                number: part.number,
                user: part.user.clone(),
                created_at: part.created_at,
                result,
                message,
            };
            revisions.insert(revision.number, revision);
        }
        for revision in revisions.values_mut() {
            revision.result = RevisionResult::of(&services, revision.number);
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

#[cfg(test)]
mod tests {
    use super::*;

    fn member(state: RevisionState, monitored_until: i64) -> Service {
        Service {
            revisions: vec![StackRevision {
                number: 7,
                state: state.into(),
                monitored_until,
                ..StackRevision::default()
            }],
            ..Service::default()
        }
    }

    #[test]
    fn failure_is_the_result_only_once_every_service_has_recorded_it() {
        use {RevisionResult as R, RevisionState as S};

        for (first, result) in [(S::Failed, R::Failed), (S::RolledBack, R::RolledBack)] {
            let with = |other: Service| RevisionResult::of(&[member(first, 0), other], 7);
            assert_eq!(with(member(S::Unspecified, 0)), R::InProgress);
            assert_eq!(with(member(S::Succeeded, 1)), R::InProgress);
            assert_eq!(with(member(S::RolledBack, 0)), R::RolledBack);
            assert_eq!(with(member(S::Failed, 0)), result);

            // The leader leaves out a service that is being removed, and a later revision is another deployment.
            let (mut removed, mut later) = (member(S::Unspecified, 0), member(S::Unspecified, 0));
            removed.removing = true;
            later.revisions[0].number = 8;
            assert_eq!([with(removed), with(later)], [result; 2]);
        }
    }

    #[test]
    fn success_of_one_service_decides_the_revision() {
        let services = [
            member(RevisionState::Succeeded, 1),
            member(RevisionState::Unspecified, 0),
        ];
        assert_eq!(RevisionResult::of(&services, 7), RevisionResult::Succeeded);
    }
}
