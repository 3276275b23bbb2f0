//! Executes one order: verifies the image, claims the instance, and calls the driver.

use std::sync::Arc;

use crate::{CreateRequest, Machine, MachineName, MachineState, Provider, ProviderError};
use bulkhead_os_builder::OsImageDirectory;
use bulkhead_os_protocol::instance::{Enrollment, InstanceConfig, MachineRole};
use bulkhead_platform::environment::blocking;
use bulkhead_proto::wire::{
    ClaimInstanceRequest, Instance, InstancePhase, MachineAction, MachineOrder, OsImage, Role,
};
use bulkhead_trust::{MetadataFiles, MetadataFreshness};
use tokio::sync::Mutex;
use tracing::{info, warn};
use zeroize::Zeroizing;

use super::ledger::{MachineLedger, OrderOutcome};
use crate::config::ListingLag;
use crate::host::cluster_file::ProviderSection;
use crate::host::image_store::OsImageStore;
use crate::host::state::{ClusterStateDirectory, ProviderDirectory};
use crate::host::{provider_error, settings_of};
use crate::trust::os_image::OsImageIdentity;
use crate::trust::provider::ProviderTrustStore;
use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::context::Context;
use bulkhead_client::credential::ClientCredential;
use bulkhead_client::error::{ClientError, Code, ResultExt as _};
use bulkhead_client::text;
use bulkhead_client::trust::{pin_token, trust_pin_of};

/// Age of an instance up to which its first join token leaves a machine enough time to boot.
const TOKEN_REUSE_MS: i64 = 10 * 60_000;

/// A provider's driver, credential and images.
#[derive(Debug)]
pub(super) struct OrderExecutor {
    pub(super) credential: Arc<ClientCredential>,
    pub(super) directory: ProviderDirectory,
    driver: Arc<dyn Provider>,
    lag: ListingLag,
    stores: Vec<OsImageStore>,
    /// Locked during an update, so that an older version of the metadata never overwrites a newer one.
    trust: Mutex<ProviderTrustStore>,
}

impl OrderExecutor {
    pub(super) fn new(
        state: &ClusterStateDirectory,
        directory: ProviderDirectory,
        section: &ProviderSection,
        context: Context,
    ) -> Result<Self, ClientError> {
        let credential = Arc::new(ClientCredential::from_context(
            context,
            &bulkhead_client::Unattended,
        )?);
        let configured = section.images.clone().map(OsImageStore::at);
        Ok(Self {
            driver: directory.driver(section, credential.cluster_id())?,
            lag: section.config.listing_lag(),
            stores: [state.images()].into_iter().chain(configured).collect(),
            trust: Mutex::new(directory.trust(section, credential.cluster_id())?),
            credential,
            directory,
        })
    }

    /// Returns a ledger that knows which creations the previous process has begun.
    pub(super) fn recover_ledger(&self) -> Result<MachineLedger, ClientError> {
        Ok(MachineLedger::new(
            self.lag,
            &self.directory.image_records().creations()?,
        ))
    }

    /// Starts a stopped manager without a quorum, if the last verified trust metadata allows its image.
    pub(super) async fn start_manager(&self, machine: Machine) -> OrderOutcome {
        let mut outcome = OrderOutcome {
            name: machine.name.to_string(),
            ..OrderOutcome::default()
        };
        let start = async {
            let image = self.directory.image_records().image_of(&machine.name)?;
            let trust = self.trust.lock().await;
            // Expired metadata is accepted, because only a running cluster can renew it.
            trust.check(&trust.last_verified()?, image.as_ref(), MetadataFreshness::Any)?;
            drop(trust);
            let request = CreateRequest::start(machine.name.clone(), machine.epoch);
            self.call_create(&mut outcome, move |driver| driver.create(&request))
                .await
        };
        match start.await {
            Ok(()) => info!(machine = %outcome.name, "started a stopped manager, because no quorum responds"),
            Err(error) => {
                outcome.error = error.one_line();
                warn!(machine = %outcome.name, error = %outcome.error, "could not start a stopped manager");
            }
        }
        outcome
    }

    /// Returns all machines of this provider.
    pub(super) async fn list(&self) -> Result<Vec<Machine>, ClientError> {
        self.call(|driver| driver.list()).await
    }

    /// Updates the stored trust metadata, so that the provider learns a new root or a revocation even if it gets no order.
    pub(super) async fn update_pin(&self) -> Result<(), ClientError> {
        let trust = self.trust.lock().await;
        self.update(&trust, None).await.map(drop)
    }

    /// Executes an order, and logs the result.
    pub(super) async fn execute(&self, order: MachineOrder, epoch: u64) -> OrderOutcome {
        let mut outcome = OrderOutcome {
            name: order.name.clone(),
            ..OrderOutcome::default()
        };
        let action = order.action();
        match Box::pin(self.try_execute(order, epoch, &mut outcome)).await {
            Ok(()) => info!(machine = %outcome.name, ?action, "executed an order"),
            Err(error) => {
                outcome.error = error.one_line();
                warn!(machine = %outcome.name, ?action, error = %outcome.error, "could not execute an order");
            }
        }
        outcome
    }

    async fn try_execute(
        &self,
        order: MachineOrder,
        epoch: u64,
        outcome: &mut OrderOutcome,
    ) -> Result<(), ClientError> {
        let name: MachineName = order
            .name
            .parse()
            .map_err(|error| provider_error(&self.directory.name, &error))?;
        match (order.action(), order.instance) {
            (MachineAction::Destroy, instance) => {
                if instance.is_some_and(|instance| instance.awaits_join()) {
                    let name = name.clone();
                    // A machine that was never created has no console, and its record must still go.
                    outcome.console = self
                        .call(move |driver| driver.console(&name))
                        .await
                        .unwrap_or_default();
                }
                self.call(move |driver| driver.destroy(&name)).await
            }
            (MachineAction::Create, Some(instance)) => self.create(name, epoch, &instance, outcome).await,
            (MachineAction::Rejoin, Some(instance)) if instance.has_worker() => {
                Box::pin(self.rejoin(name, epoch, &instance, outcome)).await
            }
            (MachineAction::Start, _) => self.start(name, epoch, outcome).await,
            (MachineAction::Create, None) | (MachineAction::Rejoin | MachineAction::Unspecified, _) => {
                Err(unknown_order())
            }
        }
    }

    /// Creates a machine after verifying the image that the order names.
    async fn create(
        &self,
        name: MachineName,
        epoch: u64,
        instance: &Instance,
        outcome: &mut OrderOutcome,
    ) -> Result<(), ClientError> {
        let template = instance.template.clone().unwrap_or_default();
        let image = match template.image.clone() {
            Some(wanted) => Some(self.find_image(wanted).await?),
            None => None,
        };
        let verified = Box::pin(self.verify(image.as_ref().map(OsImageIdentity::of))).await?;
        let config = self.claim(&name, instance, &verified).await?;
        let create = move |driver: &dyn Provider| {
            driver.create(&CreateRequest {
                name,
                epoch,
                settings: &settings_of(&template),
                image: image.as_ref(),
                config: Some(&config),
            })
        };
        self.call_create(outcome, create).await
    }

    /// Restarts a machine with its disk and a new join token. It stops the machine only after everything that could keep it
    /// from starting again has been checked.
    async fn rejoin(
        &self,
        name: MachineName,
        epoch: u64,
        instance: &Instance,
        outcome: &mut OrderOutcome,
    ) -> Result<(), ClientError> {
        let template = instance.template.clone().unwrap_or_default();
        let image = match template.image.clone() {
            Some(wanted) => Some(self.find_image(wanted).await?),
            None => None,
        };
        let identity = image.as_ref().map(OsImageIdentity::of);
        if self.directory.image_records().image_of(&name)? != identity {
            let error =
                ProviderError::UnusableImage(format!("machine {name} was created with another image"));
            return Err(provider_error(&self.directory.name, &error));
        }
        let verified = Box::pin(self.verify(identity)).await?;
        let config = self.claim(&name, instance, &verified).await?;
        let restart = move |driver: &dyn Provider| {
            let request = CreateRequest {
                name,
                epoch,
                settings: &settings_of(&template),
                image: image.as_ref(),
                config: Some(&config),
            };
            driver.validate(request.settings, request.image)?;
            let machines = driver.list()?;
            let machine = machines.iter().find(|machine| machine.name == request.name);
            match machine.map(|machine| machine.state) {
                // A new machine would take over the node without the data of its volumes.
                None => return Err(ProviderError::NotFound(request.name.clone())),
                Some(MachineState::Running) => driver.stop(&request.name)?,
                Some(MachineState::Stopped) => {}
            }
            driver.create(&request)
        };
        self.call_create(outcome, restart).await
    }

    /// Starts a stopped machine after verifying the image that it was created with. The order may name another one.
    async fn start(
        &self,
        name: MachineName,
        epoch: u64,
        outcome: &mut OrderOutcome,
    ) -> Result<(), ClientError> {
        Box::pin(self.verify(self.directory.image_records().image_of(&name)?)).await?;
        let request = CreateRequest::start(name, epoch);
        self.call_create(outcome, move |driver| driver.create(&request))
            .await
    }

    /// Checks that a machine may boot `image`, and returns the verified trust metadata.
    async fn verify(&self, image: Option<OsImageIdentity>) -> Result<MetadataFiles, ClientError> {
        let trust = self.trust.lock().await;
        let files = self.update(&trust, image.clone()).await?;
        trust.check(
            &files,
            image.as_ref(),
            MetadataFreshness::WithinGrace(text::now_ms()),
        )?;
        Ok(files)
    }

    /// Stores and returns the current trust metadata for the images of all machines, and for `further_image`.
    async fn update(
        &self,
        trust: &ProviderTrustStore,
        further_image: Option<OsImageIdentity>,
    ) -> Result<MetadataFiles, ClientError> {
        let mut images = self.directory.image_records().images()?;
        images.extend(further_image);
        let connection = ApiConnection::with_credential(self.credential.clone())?;
        Box::pin(trust.update(connection, &images)).await
    }

    async fn find_image(&self, wanted: OsImage) -> Result<OsImageDirectory, ClientError> {
        let (stores, digest) = (self.stores.clone(), wanted.digest.clone());
        let find = move || stores.iter().find_map(|store| store.find(&digest).transpose());
        in_thread(find).await?.unwrap_or_else(|| {
            let reason = format!("the provider's host does not have the image {} sha256:{}", wanted.name, text::hex(&wanted.digest));
            let help = "run 'bulkhead group commit' on that host, or copy the image into the provider's 'images' directory";
            Err(ClientError::new(Code::OsImageCorrupt, "OS image", reason, help))
        })
    }

    /// Gets the instance's join token, and returns the configuration of its machine. A worker starts from the
    /// `verified` trust metadata.
    async fn claim(
        &self,
        name: &MachineName,
        instance: &Instance,
        verified: &MetadataFiles,
    ) -> Result<InstanceConfig, ClientError> {
        let role = match instance.role() {
            // Only the worker can rejoin. The group then moves its volumes to a new machine.
            Role::Manager if !instance.worker_id().is_empty() => MachineRole::Worker,
            Role::Manager if instance.with_worker => MachineRole::Both,
            Role::Manager => MachineRole::Manager,
            Role::Worker => MachineRole::Worker,
            Role::Unspecified | Role::User | Role::Standby => return Err(unknown_order()),
        };
        // A second claim would invalidate the token of a machine that an earlier attempt has created after all.
        let is_retry = instance.phase() == InstancePhase::Starting
            && instance.node_id.is_empty()
            && text::now_ms().saturating_sub(instance.started_at) < TOKEN_REUSE_MS;
        let token = match self.directory.image_records().unconfirmed_token(name)? {
            Some(token) if is_retry => token,
            Some(_) | None => {
                let request = ClaimInstanceRequest {
                    request_id: text::new_id().to_vec(),
                    instance_id: instance.id.clone(),
                };
                let mut connection = ApiConnection::with_credential(self.credential.clone())?;
                let claimed = connection
                    .change(name.as_str(), request, Control::claim_instance)
                    .await?;
                Zeroizing::new(claimed.join_token)
            }
        };
        // The managers decide what counts as a retry, so a stored token may have the pin of any earlier time, or none.
        let token = pin_token(&token, trust_pin_of(verified)?)?;
        Ok(InstanceConfig {
            name: name.to_string(),
            role,
            enrollment: Enrollment::JoinToken(token),
            network: None,
            descriptor: None,
        })
    }

    async fn call_create(
        &self,
        outcome: &mut OrderOutcome,
        create: impl FnOnce(&dyn Provider) -> Result<Machine, ProviderError> + Send + 'static,
    ) -> Result<(), ClientError> {
        outcome.has_called_create = true;
        outcome.machine = Some(self.call(create).await?);
        Ok(())
    }

    async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn Provider) -> Result<T, ProviderError> + Send + 'static,
    ) -> Result<T, ClientError> {
        let driver = self.driver.clone();
        let result = in_thread(move || call(&*driver)).await?;
        result.map_err(|error| provider_error(&self.directory.name, &error))
    }
}

async fn in_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ClientError> {
    blocking(work)
        .await
        .or_error(Code::Internal, "provider", "see the provider's log")
}

fn unknown_order() -> ClientError {
    let help = "upgrade bulkhead-provider to the version of the managers";
    ClientError::new(
        Code::Unsupported,
        "order",
        "the provider does not understand the order",
        help,
    )
}
