//! Applies a plan. Images and volumes are prepared first, and one transaction then changes the stack.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_proto::spec::task_template;
use bulkhead_proto::wire::{DependencyState, Service, UpdateState, Volume};
use serde::Serialize;

use super::plan::{PlanSteps, PlannedPull, image_conflict};
use super::{
    LoadedStack, LocalVolume, ObjectAction, ObjectChange, Plan, ServiceAction, ServiceChange, StagedImage,
    storage,
};
use crate::connection::ApiConnection;
use crate::service::{KnownChange, StackWait, WaitTarget};
use crate::{Client, ClientError, Code, Frontend, image, service, volume};

/// A committed deployment. Its tasks may not be running yet.
#[derive(Debug, Clone, Serialize)]
pub struct Deployment {
    /// The stack's name.
    pub stack: String,
    /// The Raft log index at which the stack matched its files.
    pub index: u64,
    /// The revision that the leader carries out. 0 if there is nothing to do, or the cluster has feature version 1.
    pub revision: u64,
    /// The names of the services whose completion others depend on.
    pub jobs: Vec<String>,
    /// The names of all services in the stack file, including those that have not changed.
    pub service_names: Vec<String>,
    /// The volumes that store the data of local directories, as the plan found them.
    pub volumes: Vec<LocalVolume>,
    /// The changes to objects other than services.
    pub objects: Vec<ObjectChange>,
    /// The changes to services.
    pub services: Vec<ServiceChange>,
    /// The number of copies of each volume for which the stack file gives one.
    #[serde(skip)]
    pub(super) copies: BTreeMap<String, u32>,
}

impl Deployment {
    /// Returns the names of the services that the deployment removes.
    pub fn pruned_names(&self) -> Vec<String> {
        let changes = self.services.iter();
        let pruned = changes.filter(|change| change.action == ServiceAction::Remove);
        pruned.map(|change| change.name.clone()).collect()
    }
}

impl Client {
    /// Applies a plan that this client has made: builds, pulls, uploads and signs what the stack needs, and then changes
    /// all of its objects in one transaction.
    ///
    /// # Errors
    /// [`Code::Conflict`] if the stack has changed or a tag has moved since an exact plan. After any error before the
    /// transaction the stack is unchanged; after [`Code::OutcomeUnknown`] it may have changed.
    pub async fn deploy(
        &mut self,
        plan: Plan,
        frontend: &mut dyn Frontend,
    ) -> Result<Deployment, ClientError> {
        storage::confirm_changes(frontend, &plan.services, &plan.volumes)?;
        let mut steps = plan.steps;
        let PlanSteps {
            stack,
            options,
            volumes,
            pulls,
            signer,
        } = &mut *steps;
        let connection = &mut self.connection;
        for (name, image) in Box::pin(stack.build_images(frontend, connection, signer.is_some())).await? {
            stack.add_staged_image(&name, image);
        }
        Box::pin(stack.pull_images(frontend, connection, pulls)).await?;
        Box::pin(stack.stage_uploads(frontend, connection)).await?;
        Box::pin(stack.keep_anonymous_volumes(connection, options)).await?;
        let mut copies = super::signing::declared_copies(&stack.specs.volumes, &stack.specs.services);
        // The managers also change the volumes of replicas that are scaled away.
        for change in &plan.objects {
            if let Some(count) = change.replicas {
                copies.entry(change.name.clone()).or_insert(count);
            }
        }
        let signs_replication = signer.as_ref().is_some_and(|signer| signer.signs_definitions());
        if let Some(signer) = signer.take() {
            Box::pin(stack.sign(frontend, connection, signer, volumes)).await?;
        }
        let mut created_volumes = Vec::new();
        let seeded = storage::seed_volumes(
            frontend,
            connection,
            stack,
            options,
            volumes,
            &mut created_volumes,
        );
        let response = match Box::pin(seeded).await {
            Ok(()) => {
                for (name, &count) in &copies {
                    if count == 1 {
                        Box::pin(volume::signing::withdraw_replication(self, frontend, name)).await;
                    }
                }
                stack.send_deploy(&mut self.connection, options, false).await
            }
            Err(error) => Err(error),
        };
        if response
            .as_ref()
            .is_err_and(|error| error.code() != Code::OutcomeUnknown)
        {
            storage::remove_volumes(frontend, &mut self.connection, &created_volumes).await;
            for (name, &count) in &copies {
                if signs_replication && count > 1 {
                    Box::pin(volume::signing::withdraw_unused_replication(self, frontend, name)).await;
                }
            }
        }
        let response = response?;
        let connection = &mut self.connection;
        image::report_admitted(frontend, &response.admitted_images);
        // The configuration directory may be read-only. Without the record, the next deployment asks for the name.
        drop(Box::pin(stack.record_project(connection, &self.config)).await);
        // The deployment is committed, so a failure to describe it must not be reported as its failure.
        let described = Box::pin(ServiceChange::all(connection, &response, false)).await;
        let services = described.unwrap_or_else(|error| {
            frontend.warn(&format!(
                "warning: could not look up the volumes that the images declare: {}",
                error.reason()
            ));
            response.changes.iter().map(ServiceChange::of).collect()
        });
        let dependencies = stack.specs.services.iter().flat_map(|spec| &spec.depends_on);
        let awaited = dependencies.filter(|dependency| dependency.state() == DependencyState::Completed);
        Ok(Deployment {
            services,
            revision: response.revision,
            copies,
            jobs: awaited.map(|dependency| dependency.service.clone()).collect(),
            stack: stack.name.clone(),
            index: response.index,
            service_names: stack
                .specs
                .services
                .iter()
                .map(|spec| spec.name.clone())
                .collect(),
            volumes: std::mem::take(volumes),
            objects: response.object_changes.iter().map(ObjectChange::of).collect(),
        })
    }

    /// Waits until all services of a deployment run their current spec, its jobs have succeeded, and the pruned services
    /// are gone, and for the [copies](volume::replication::wait) and the [growth](volume::growth::wait) of the volumes that it changes.
    /// See [`service::wait`] for `patience` and the errors.
    /// Fails with [`Code::Conflict`] if another deployment supersedes this one.
    pub async fn wait(
        &mut self,
        deployment: &Deployment,
        patience: Option<Duration>,
        frontend: &mut dyn Frontend,
    ) -> Result<(), ClientError> {
        // The tasks of such a volume start or restart only after its copies have changed.
        for (name, &count) in &deployment.copies {
            let is_changed = deployment
                .objects
                .iter()
                .any(|change| change.name == *name && change.replicas.is_some());
            // An earlier deployment may have given up waiting.
            let is_awaited = is_changed
                || match self.connection.get::<Volume>(name).await {
                    Err(error) if error.code() == Code::NotFound => false, // it was removed meanwhile
                    found => volume::replication::is_changing(&found?),
                };
            if is_awaited {
                Box::pin(volume::replication::wait(
                    &mut self.connection,
                    name,
                    count,
                    patience,
                    frontend,
                ))
                .await?;
            }
        }
        Box::pin(self.wait_for_services(deployment, patience, frontend)).await?;
        if deployment.copies.values().any(|count| *count > 1) {
            Box::pin(volume::replication::warn_if_degraded(
                &mut self.connection,
                &deployment.stack,
                frontend,
            ))
            .await?;
        }
        for change in &deployment.objects {
            if let (ObjectAction::Update, Some(bytes)) = (change.action, change.size_bytes) {
                Box::pin(volume::growth::wait(
                    &mut self.connection,
                    &change.name,
                    bytes,
                    patience,
                    frontend,
                ))
                .await?;
            }
        }
        Ok(())
    }

    async fn wait_for_services(
        &mut self,
        deployment: &Deployment,
        patience: Option<Duration>,
        frontend: &mut dyn Frontend,
    ) -> Result<(), ClientError> {
        let changes = deployment.services.iter();
        let updated = changes.filter(|change| change.action == ServiceAction::Replace);
        let updated = Vec::from_iter(updated.map(|change| &change.name));
        let target = |name: &String| WaitTarget {
            name: name.clone(),
            change: if updated.contains(&name) {
                KnownChange::StartedUpdate
            } else {
                KnownChange::NoUpdate
            },
        };
        let pruned = deployment.pruned_names();
        let targets = Vec::from_iter(deployment.service_names.iter().chain(&pruned).map(target));
        let stack = StackWait {
            revision: deployment.revision,
            jobs: &deployment.jobs,
            pruned: &pruned,
        };
        let result = Box::pin(service::wait_for_stack(
            &mut self.connection,
            &targets,
            &stack,
            patience,
            frontend,
        ))
        .await;
        if deployment.revision == 0 && result.is_ok() && !deployment.services.is_empty() {
            // No leader has decided the result, and a service may have failed or changed while the others converged.
            Box::pin(service::wait_for_stack(
                &mut self.connection,
                &targets,
                &stack,
                patience,
                frontend,
            ))
            .await?;
            return Box::pin(self.check_not_superseded(deployment)).await;
        }
        if deployment.revision != 0
            && result
                .as_ref()
                .is_err_and(|error| error.code() == Code::RolledBack)
        {
            for name in updated {
                if let Err(error) = Box::pin(self.wait_for_rollback(name, patience, frontend)).await {
                    frontend.warn(&format!(
                        "warning: {} has not finished its rollback: {}",
                        error.subject(),
                        error.reason()
                    ));
                }
            }
        }
        result
    }

    /// Fails if a service that `deployment` has changed no longer has its task template.
    async fn check_not_superseded(&mut self, deployment: &Deployment) -> Result<(), ClientError> {
        for deployed in deployment
            .services
            .iter()
            .filter_map(|change| change.after.as_ref())
        {
            let found: Service = self.connection.get(&deployed.name).await?;
            if task_template(&service::newest(&found)) != task_template(deployed) {
                let name = &deployed.name;
                return Err(ClientError::new(
                    Code::Conflict,
                    format!("stack {}", deployment.stack),
                    format!("another deployment or update has replaced the spec of {name}"),
                    format!("'bulkhead service history {name}' lists its specs"),
                ));
            }
        }
        Ok(())
    }

    /// Waits until a service that is rolling back runs its previous spec.
    async fn wait_for_rollback(
        &mut self,
        name: &str,
        patience: Option<Duration>,
        frontend: &mut dyn Frontend,
    ) -> Result<(), ClientError> {
        let found: Service = self.connection.get(name).await?;
        let status = found.update.unwrap_or_default();
        if !status.is_rollback || status.state() == UpdateState::RolledBack {
            return Ok(());
        }
        let targets = [WaitTarget {
            name: name.to_owned(),
            change: KnownChange::StartedUpdate,
        }];
        match service::wait(&mut self.connection, &targets, patience, frontend).await {
            Err(error) if error.code() == Code::RolledBack => Ok(()),
            result => result,
        }
    }
}

impl LoadedStack {
    fn add_staged_image(&mut self, name: &str, image: StagedImage) {
        self.staged_images
            .insert(name.trim_end_matches(":latest").to_owned(), image);
    }

    /// Applies the pull policies. Fails if an image is not the planned one, and otherwise pins its services to it, so that
    /// the tag cannot move before the transaction.
    async fn pull_images(
        &mut self,
        frontend: &mut dyn Frontend,
        connection: &mut ApiConnection,
        pulls: &[PlannedPull],
    ) -> Result<(), ClientError> {
        let mut pinned = BTreeMap::new();
        for PlannedPull {
            name,
            policy,
            planned,
        } in pulls
        {
            let found = image::stage(frontend, connection, &self.name, name, *policy).await?;
            if let Some((locked, (_, digest))) = self.pinned_digests.get(name).zip(found.identity())
                && digest != locked.as_bytes()
            {
                let reason = format!(
                    "it is now {}, which the lock file does not have",
                    image::digest(digest)
                );
                return Err(image_conflict(format!("image {name}"), &reason));
            }
            if let Some((planned, (id, digest))) = planned.as_ref().zip(found.identity()) {
                if planned.identity().is_none_or(|(_, planned)| planned != digest) {
                    let reason = format!(
                        "it is now {}, which the plan does not have",
                        image::digest(digest)
                    );
                    return Err(image_conflict(format!("image {name}"), &reason));
                }
                // Services may use one name with different policies. A pulled image gets the name for all of them.
                if found.pulled.is_some() || !pinned.contains_key(name) {
                    pinned.insert(name, id.to_vec());
                }
            }
            if let Some(pulled) = found.pulled {
                let (id, local_digest) = (pulled.id, None);
                self.add_staged_image(name, StagedImage { id, local_digest });
            }
        }
        for spec in &mut self.specs.services {
            if let Some(id) = pinned.get(&spec.image_name) {
                spec.image_id.clone_from(id);
            }
        }
        Ok(())
    }
}
