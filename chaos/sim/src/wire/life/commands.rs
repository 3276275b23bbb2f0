//! The commands that the cluster's owner runs as root on its machines. Each sends the same requests as the CLI.

use anyhow::{Context as _, anyhow};
use bulkhead_harness::client::{new_id, new_user};
use bulkhead_identity::enrollment::join_token::JoinToken;
use bulkhead_identity::keys::recovery_key::RecoveryKey;
use bulkhead_identity::{Credentials, PrivateKey, user};
use bulkhead_platform::environment::SystemEntropy;
use bulkhead_proto::wire::restore_request::Message as RestorePart;
use bulkhead_proto::wire::{
    CreateBackupRequest, CreateJoinTokenRequest, CreateJoinTokenResponse, CreateSecretRequest,
    CreateUserRequest, CreateVolumeRequest, InitRequest, JoinRequest, Kind, Node, RemoveRequest,
    RestoreOptions, RestoreRequest, Role, RoleBinding, SecretReference, ServiceSpec, SetAddressesRequest,
    SetRecoveryKeyRequest, StepState, UpdateNodeRequest, UserRole, VolumeMount,
};

use super::cluster::{LifeCluster, LifeMachine, once, retry};
use crate::client::{IMAGE, create_service_request, remove_request, rotate_root_request};
use crate::counts::ChaosEventKind;
use crate::sim::world::SimClock;
use crate::wire::PORT;
use crate::wire::admin::{admin_login, push_image};

/// The names of the service, of its volume and of its secret.
pub(super) const SERVICE: &str = "db";
pub(super) const VOLUME: &str = "data";
pub(super) const SECRET: &str = "password";
pub(super) const SECRET_VALUE: &[u8] = b"as old as the cluster";
/// A short node timeout, because a rotation waits for an absent worker until it is down.
const NODE_TIMEOUT_MS: u64 = 5_000;

impl LifeCluster {
    /// Boots a machine with an empty disk.
    async fn reinstall(&self, machine: &LifeMachine) -> anyhow::Result<()> {
        machine.daemon.erase()?;
        self.power_on(&[machine]).await;
        retry("the start of a daemon", async || machine.status().await).await?;
        Ok(())
    }

    /// Expects a machine in the cluster from now on, and labels its node.
    async fn register(&self, machine: &LifeMachine) -> anyhow::Result<()> {
        machine.is_member.set(true);
        let request = UpdateNodeRequest {
            request_id: new_id()?,
            selector: machine.name().to_owned(),
            label_add: vec![machine.label()],
            ..Default::default()
        };
        retry("node update", async || {
            self.control()?.update_node(request.clone()).await?;
            Ok(())
        })
        .await
    }

    /// Creates the cluster on `machine`, and returns the administrator's credential.
    pub(super) async fn init(&self, machine: &LifeMachine) -> anyhow::Result<Credentials> {
        self.reinstall(machine).await?;
        let key = PrivateKey::generate()?;
        let request = InitRequest {
            listen: format!("0.0.0.0:{PORT}"),
            advertise: machine.address.clone(),
            node_timeout_ms: NODE_TIMEOUT_MS,
            user_csr: key.csr()?,
            user_id: new_id()?,
            user_name: "admin".into(),
            name: machine.name().to_owned(),
            ..Default::default()
        };
        let response = once("init", async { anyhow::Ok(machine.local().init(request).await?) }).await?;
        let enrollment = response
            .into_inner()
            .user
            .context("init has returned no certificate")?;
        self.register(machine).await?;
        Ok(admin_login(key, enrollment)?.credentials)
    }

    /// Reinstalls a machine that is off, and joins it as a new node.
    pub(super) async fn add(&self, machine: &LifeMachine) -> anyhow::Result<()> {
        self.reinstall(machine).await?;
        self.join(machine, "").await?;
        self.register(machine).await
    }

    /// Joins a worker again in place of its old node.
    pub(super) async fn rejoin(&self, worker: &LifeMachine) -> anyhow::Result<()> {
        self.record
            .note(format_args!("{} joins with a token for its name", worker.name()));
        worker.may_exit.set(true);
        self.join(worker, worker.name()).await
    }

    async fn join(&self, machine: &LifeMachine, for_node: &str) -> anyhow::Result<()> {
        let mut request = JoinRequest {
            join_token: self
                .create_join_token(machine.daemon.role, for_node)
                .await?
                .join_token,
            name: machine.name().to_owned(),
            ..Default::default()
        };
        if machine.is_manager() {
            request.listen = format!("0.0.0.0:{PORT}");
            request.advertise.clone_from(&machine.address);
        }
        let joined = once("join", async {
            let mut local = machine.local();
            let mut steps = local.join(request).await?.into_inner();
            // As in the CLI, a step may fail at one manager's address if the join then succeeds at another.
            let mut outcome = Err(anyhow!("the daemon aborted the join"));
            while let Some(step) = steps.message().await? {
                if step.state() == StepState::Failed {
                    outcome = Err(anyhow!("{}: {}", step.step, step.detail));
                } else if !step.node_id.is_empty() {
                    outcome = Ok(());
                }
            }
            outcome
        });
        joined
            .await
            .map_err(|error| machine.stuck(format_args!("has not joined: {error:#}")))
    }

    pub(super) async fn create_join_token(
        &self,
        role: Role,
        for_node: &str,
    ) -> anyhow::Result<CreateJoinTokenResponse> {
        let request = CreateJoinTokenRequest {
            request_id: new_id()?,
            join_token_id: new_id()?,
            role: role.into(),
            for_node: for_node.to_owned(),
            ..Default::default()
        };
        retry("cluster join-token create", async || {
            Ok(self
                .control()?
                .create_join_token(request.clone())
                .await?
                .into_inner())
        })
        .await
    }

    /// Tells a worker the address of a current manager.
    pub(super) async fn name_manager(&self, worker: &LifeMachine) -> anyhow::Result<()> {
        self.record
            .note(format_args!("{} gets a manager's address", worker.name()));
        let named = retry("node update --manager", async || {
            let request = SetAddressesRequest {
                managers: vec![self.manager()?.address.clone()],
                ..Default::default()
            };
            worker.local().set_addresses(request).await?;
            Ok(())
        });
        named
            .await
            .map_err(|error| worker.stuck(format_args!("has not found its managers: {error:#}")))
    }

    /// Removes a node by force, and switches its machine off as soon as the command returns.
    pub(super) async fn remove(&self, machine: &LifeMachine) -> anyhow::Result<()> {
        self.record.note(format_args!("{} is removed", machine.name()));
        self.record.count(ChaosEventKind::Replacements);
        machine.is_member.set(false);
        let request = RemoveRequest {
            force: true,
            ..remove_request(Kind::Node, machine.name())?
        };
        retry("node rm", async || {
            // An attempt that has failed may still take effect.
            let is_listed = self.state()?.named::<Node>(machine.name()).is_some();
            if is_listed {
                self.control()?.remove_object(request.clone()).await?;
            }
            Ok(())
        })
        .await?;
        if machine.is_on.get() {
            self.power_off(&[machine]).await;
        }
        Ok(())
    }

    /// Rotates the root CA, and waits for the end of the rotation.
    pub(super) async fn rotate(&self) -> anyhow::Result<()> {
        let (old, request) = (self.root()?, rotate_root_request()?);
        retry("ca rotate", async || {
            self.control()?.rotate_root(request.clone()).await?;
            Ok(())
        })
        .await?;
        self.wait_for_rotation(&old).await
    }

    /// Waits until a rotation has replaced the root CA `old`.
    pub(super) async fn wait_for_rotation(&self, old: &[u8]) -> anyhow::Result<()> {
        retry("the root CA rotation", async || {
            if self.root()? == old {
                return Err(self.stuck("no rotation has started"));
            }
            Ok(())
        })
        .await?;
        self.record.note("the root is rotated");
        self.record.count(ChaosEventKind::Rotations);
        Ok(())
    }

    /// Creates a viewer that expires after `ttl_ms`, or never if that is 0, and logs in as that user.
    pub(super) async fn add_user(&self, name: &str, ttl_ms: u64) -> anyhow::Result<Credentials> {
        let request = CreateUserRequest {
            ttl_ms,
            ..new_user(name, RoleBinding::new(UserRole::Viewer, ""))?
        };
        retry("user create", async || {
            let created = self.control()?.create_user(request.clone()).await?.into_inner();
            let token = created.login_token.parse::<JoinToken>();
            let token = token.map_err(|error| anyhow!("{error}"))?;
            let login = Box::pin(user::login(&token, &[], &SimClock::Turmoil)).await;
            Ok(login.map_err(|error| anyhow!("{error}"))?.credentials)
        })
        .await
    }

    pub(super) async fn create_volume(&self, request: CreateVolumeRequest) -> anyhow::Result<()> {
        let request = CreateVolumeRequest {
            request_id: new_id()?,
            volume_id: new_id()?,
            ..request
        };
        retry("volume create", async || {
            self.control()?.create_volume(request.clone()).await?;
            Ok(())
        })
        .await
    }

    async fn push_image(&self) -> anyhow::Result<()> {
        retry("image load", async || {
            Box::pin(push_image(&mut self.control()?)).await
        })
        .await
    }

    /// Creates the service, with a secret, and with a volume on `worker`.
    pub(super) async fn deploy(&self, worker: &LifeMachine) -> anyhow::Result<()> {
        self.push_image().await?;
        let volume = CreateVolumeRequest {
            name: VOLUME.into(),
            node: worker.name().to_owned(),
            ..Default::default()
        };
        self.create_volume(volume).await?;
        let secret = CreateSecretRequest {
            request_id: new_id()?,
            secret_id: new_id()?,
            name: SECRET.into(),
            value: SECRET_VALUE.to_vec(),
            ..Default::default()
        };
        retry("secret create", async || {
            self.control()?.create_secret(secret.clone()).await?;
            Ok(())
        })
        .await?;
        let service = create_service_request(ServiceSpec {
            name: SERVICE.into(),
            image_name: IMAGE.into(),
            replicas: 1,
            secrets: vec![SecretReference {
                name: SECRET.into(),
                ..Default::default()
            }],
            volumes: vec![VolumeMount {
                source: VOLUME.into(),
                path: "/data".into(),
                ..Default::default()
            }],
            ..Default::default()
        })?;
        retry("service create", async || {
            Box::pin(self.control()?.create_service(service.clone())).await?;
            Ok(())
        })
        .await
    }

    /// Sets a new recovery key, and returns it with the chunks of a backup.
    pub(super) async fn back_up(&self) -> anyhow::Result<(RecoveryKey, Vec<Vec<u8>>)> {
        let key = RecoveryKey::generate(&SystemEntropy)?;
        let request = SetRecoveryKeyRequest {
            request_id: new_id()?,
            public_key: key.public().to_vec(),
            replace: true,
            authentication_key: key
                .authentication_key()
                .map_or_else(Vec::new, |key| key.expose().to_vec()),
        };
        let chunks = retry("backup create", async || {
            let mut control = self.control()?;
            control.set_recovery_key(request.clone()).await?;
            let mut stream = control
                .create_backup(CreateBackupRequest::default())
                .await?
                .into_inner();
            let mut chunks = Vec::new();
            while let Some(chunk) = stream.message().await? {
                chunks.push(chunk.data);
            }
            Ok(chunks)
        })
        .await?;
        self.record.note("a backup is created");
        Ok((key, chunks))
    }

    /// Reinstalls a machine that is off, restores a backup on it, and pushes the image again.
    pub(super) async fn restore(
        &self,
        machine: &LifeMachine,
        key: &RecoveryKey,
        chunks: Vec<Vec<u8>>,
    ) -> anyhow::Result<()> {
        self.reinstall(machine).await?;
        let options = RestoreOptions {
            recovery_key: key.to_wire(),
            listen: format!("0.0.0.0:{PORT}"),
            advertise: machine.address.clone(),
            name: machine.name().to_owned(),
            user_csr: PrivateKey::generate()?.csr()?,
            user_id: new_id()?,
            user_name: "restorer".into(),
            ..Default::default()
        };
        let parts =
            std::iter::once(RestorePart::Options(options)).chain(chunks.into_iter().map(RestorePart::Data));
        let messages = Vec::from_iter(parts.map(|part| RestoreRequest { message: Some(part) }));
        once("backup restore", async {
            machine.local().restore(tokio_stream::iter(messages)).await?;
            anyhow::Ok(())
        })
        .await?;
        self.record
            .note(format_args!("the backup is restored on {}", machine.name()));
        self.register(machine).await?;
        self.push_image().await
    }
}
