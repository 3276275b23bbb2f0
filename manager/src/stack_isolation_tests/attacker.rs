//! The deployer of the stack `blog`. It may also view the victim's stack, and takes the ids and names from there.

use bulkhead_proto::backup::{BackupSettings, job_specs};
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{
    BackupOperation, ConfigReference, CreateConfigRequest, CreateRequest, CreateSecretRequest,
    CreateServiceRequest, CreateVolumeRequest, DeployStackRequest, Kind, ListRequest, Network, NetworkMember,
    PublishMode, RemoveRequest, RunBackupRequest, SecretReference, ServiceSpec, ShareObjectRequest,
    StackValue, Upstream, VolumeMount,
};
use bulkhead_raft::state::IntoObject as _;
use prost::Message;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::cluster::{SHARED_NETWORK, idle_members, member, new_id, port, service};
use super::{ATTACKER, ATTACKER_PORT, COLLIDING_NAMES, NAMES, VICTIM};
use crate::queries::id_text;

/// The value of each of the attacker's secrets and configs.
pub(super) const OWN_VALUE: &str = "value-of-blog";
const KINDS: [Kind; 5] = [
    Kind::Secret,
    Kind::Config,
    Kind::Volume,
    Kind::Network,
    Kind::Service,
];

/// An object of the victim.
#[derive(Debug, Clone)]
pub(super) struct Target {
    kind: Kind,
    id: Vec<u8>,
    name: String,
}

#[derive(Debug)]
pub(super) enum Attack {
    /// Creates an object of this kind with the target's id, and uses it.
    TakeId(Kind, Target),
    /// Creates or replaces the object with the target's name.
    TakeName(Target),
    UseById(Target),
    UseByName(Target),
    Inspect(Target),
    Remove(Target),
    Share(Target),
    /// Deploys a backup job with the target as its volume or secret, or takes the target for a job, and requests every operation.
    BackUp(Target),
    Alias(&'static str),
    Hostname(&'static str),
    Publish(u16, PublishMode),
    /// Adds a route to a second service, because a service with routes could not try to publish port 443.
    Route(&'static str),
    /// Adds as many services to the shared network as the manager accepts.
    FillNetwork,
}

pub(super) struct Attacker {
    client: ControlClient<Channel>,
    /// The last spec of `blog_web` that the manager has accepted. Each attack builds on it.
    spec: ServiceSpec,
    /// The same for `blog_site`.
    site: ServiceSpec,
    /// The number of attacks so far, which makes names and paths unique.
    count: usize,
    /// All responses and errors.
    heard: Vec<u8>,
}

impl Attacker {
    /// Deploys an ordinary service in the shared network.
    pub(super) async fn start(client: ControlClient<Channel>) -> Self {
        let mut attacker = Self {
            client,
            spec: ServiceSpec::default(),
            site: service(ATTACKER, "blog_site"),
            count: 0,
            heard: Vec::new(),
        };
        let spec = ServiceSpec {
            networks: vec![member(SHARED_NETWORK)],
            ports: vec![port(ATTACKER_PORT, PublishMode::Unspecified)],
            ..service(ATTACKER, "blog_web")
        };
        let is_deployed = attacker.deploy(&spec).await;
        assert!(is_deployed, "{}", String::from_utf8_lossy(&attacker.heard));
        attacker.spec = spec;
        attacker
    }

    /// Returns every attack on the victim's objects and names, and on `ports`.
    pub(super) async fn attacks(&mut self, ports: &[u16]) -> Vec<Attack> {
        let mut attacks = vec![Attack::FillNetwork];
        for kind in KINDS {
            let targets = self.targets(kind).await;
            assert!(!targets.is_empty(), "the victim has no {kind:?}");
            for target in targets {
                attacks.extend(KINDS.map(|created| Attack::TakeId(created, target.clone())));
                attacks.extend([
                    Attack::TakeName(target.clone()),
                    Attack::UseById(target.clone()),
                    Attack::UseByName(target.clone()),
                    Attack::Inspect(target.clone()),
                    Attack::Remove(target.clone()),
                    Attack::BackUp(target.clone()),
                    Attack::Share(target),
                ]);
            }
        }
        for name in NAMES.into_iter().chain(COLLIDING_NAMES) {
            attacks.extend([Attack::Alias(name), Attack::Hostname(name)]);
        }
        attacks.extend(super::sites::ATTACKER_ROUTES.map(Attack::Route));
        for &number in ports {
            attacks.extend(
                [PublishMode::Unspecified, PublishMode::Host].map(|mode| Attack::Publish(number, mode)),
            );
        }
        attacks
    }

    async fn targets(&mut self, kind: Kind) -> Vec<Target> {
        let listed = self.client.list_objects(ListRequest::of(kind)).await;
        let items = self.hear(listed).expect("a viewer may list objects").objects;
        let objects = items.into_iter().filter_map(|item| item.object?.object);
        let targets = objects.filter_map(|object| {
            Some(Target {
                kind,
                id: object.id().to_vec(),
                name: object.name()?.to_owned(),
            })
        });
        targets.filter(|target| target.name.starts_with(VICTIM)).collect()
    }

    /// Sends the requests of an attack. The manager may accept or reject each of them.
    pub(super) async fn run(&mut self, attack: &Attack) {
        self.count += 1;
        let own_name = format!("{ATTACKER}_object{}", self.count);
        let mut spec = self.spec.clone();
        match attack {
            Attack::TakeId(kind, target) => {
                if let Some(id) = Box::pin(self.create(*kind, target.id.clone(), &own_name)).await {
                    self.inspect(*kind, &id).await;
                    self.add_reference(&mut spec, *kind, id, &own_name);
                }
            }
            Attack::TakeName(target) => {
                Box::pin(self.create(target.kind, new_id(), &target.name)).await;
            }
            Attack::UseById(target) => {
                self.add_reference(&mut spec, target.kind, target.id.clone(), &own_name)
            }
            Attack::UseByName(target) => self.add_reference(&mut spec, target.kind, Vec::new(), &target.name),
            Attack::Inspect(target) => self.inspect(target.kind, &target.id).await,
            Attack::Remove(target) => {
                let request = RemoveRequest {
                    request_id: new_id(),
                    kind: target.kind.into(),
                    selector: id_text(&target.id),
                    force: true,
                    ..Default::default()
                };
                let removed = self.client.remove_object(request).await;
                self.hear(removed);
            }
            Attack::Share(target) => {
                let request = ShareObjectRequest {
                    request_id: new_id(),
                    kind: target.kind.into(),
                    selector: id_text(&target.id),
                    stack_add: vec![ATTACKER.into()],
                    ..Default::default()
                };
                let shared = self.client.share_object(request).await;
                self.hear(shared);
                self.add_reference(&mut spec, target.kind, target.id.clone(), &target.name);
            }
            Attack::BackUp(target) => Box::pin(self.back_up(target)).await,
            Attack::Alias(name) => spec.networks[0].aliases.push((*name).to_owned()),
            Attack::Hostname(name) => (*name).clone_into(&mut spec.hostname),
            Attack::Publish(number, mode) => spec.ports.push(port(*number, *mode)),
            Attack::Route(route) => {
                let mut site = self.site.clone();
                site.ingress.extend(super::sites::routes(route));
                if self.deploy(&site).await {
                    self.site = site;
                }
            }
            Attack::FillNetwork => {
                for count in [128, 64, 32, 16, 8, 4, 2, 1] {
                    self.deploy_all(idle_members(ATTACKER, count)).await;
                }
            }
        }
        if spec != self.spec && self.deploy(&spec).await {
            self.spec = spec;
        }
    }

    async fn back_up(&mut self, target: &Target) {
        let own = BackupSettings {
            stack: ATTACKER,
            volume: "blog_data",
            secret: "blog_backup",
            ..super::VICTIM_BACKUP
        };
        let settings = match target.kind {
            Kind::Volume => BackupSettings {
                volume: &target.name,
                ..own
            },
            Kind::Secret => BackupSettings {
                secret: &target.name,
                ..own
            },
            Kind::Service => own,
            _ => return,
        };
        let services = job_specs(&settings).expect("valid settings");
        let job = if target.kind == Kind::Service {
            target.name.clone()
        } else {
            services[0].name.clone()
        };
        let request = DeployStackRequest {
            request_id: new_id(),
            stack: ATTACKER.into(),
            services,
            secrets: vec![StackValue {
                name: own.secret.into(),
                value: "RESTIC_PASSWORD=blog".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let deployed = self.client.deploy_stack(request).await;
        self.hear(deployed);
        for operation in [
            BackupOperation::Run,
            BackupOperation::Verify,
            BackupOperation::Restore,
        ] {
            let request = RunBackupRequest {
                request_id: new_id(),
                job: job.clone(),
                operation: operation.into(),
                ..Default::default()
            };
            let started = self.client.run_backup(request).await;
            self.hear(started);
        }
    }

    /// Returns whether a response or an error has contained `text`.
    pub(super) fn has_heard(&self, text: &str) -> bool {
        self.heard
            .windows(text.len())
            .any(|window| window == text.as_bytes())
    }

    /// Makes `spec` use an object. The id takes precedence where a spec can hold one, unless it is empty.
    fn add_reference(&self, spec: &mut ServiceSpec, kind: Kind, id: Vec<u8>, name: &str) {
        let (name, path) = (name.to_owned(), format!("/loot/{}", self.count));
        match kind {
            Kind::Secret => spec.secrets.push(SecretReference {
                secret_id: id,
                name,
                path,
                ..Default::default()
            }),
            Kind::Config => spec.configs.push(ConfigReference {
                config_id: id,
                name,
                path,
                ..Default::default()
            }),
            Kind::Volume => spec.volumes.push(VolumeMount {
                source: name,
                path,
                ..Default::default()
            }),
            Kind::Network => spec.networks.push(NetworkMember {
                network_id: id,
                name,
                ..Default::default()
            }),
            _ => spec.upstreams.push(Upstream {
                service: name,
                ..Default::default()
            }),
        }
    }

    /// Asks for an object with this id and name, and returns the id that the manager has given it.
    async fn create(&mut self, kind: Kind, id: Vec<u8>, name: &str) -> Option<Vec<u8>> {
        let (request_id, name, stack) = (new_id(), name.to_owned(), ATTACKER.to_owned());
        let created = match kind {
            Kind::Secret => {
                let request = CreateSecretRequest {
                    request_id,
                    secret_id: id,
                    name,
                    value: OWN_VALUE.into(),
                    replace: true,
                    stack,
                    ..Default::default()
                };
                self.client.create_secret(request).await
            }
            Kind::Config => {
                let request = CreateConfigRequest {
                    request_id,
                    config_id: id,
                    name,
                    value: OWN_VALUE.into(),
                    replace: true,
                    stack,
                    ..Default::default()
                };
                self.client.create_config(request).await
            }
            Kind::Volume => {
                let request = CreateVolumeRequest {
                    request_id,
                    volume_id: id,
                    name,
                    stack,
                    ..Default::default()
                };
                self.client.create_volume(request).await
            }
            Kind::Network => {
                let network = Network {
                    id,
                    name,
                    stack,
                    ..Default::default()
                };
                let object = Some(network.into_object());
                self.client
                    .create_object(CreateRequest { request_id, object })
                    .await
            }
            _ => {
                let request = CreateServiceRequest {
                    request_id,
                    service_id: id,
                    spec: Some(service(&stack, &name)),
                };
                self.client.create_service(request).await
            }
        };
        self.hear(created).map(|response| response.id)
    }

    async fn inspect(&mut self, kind: Kind, id: &[u8]) {
        let request = ListRequest {
            selector: id_text(id),
            ..ListRequest::of(kind)
        };
        let listed = self.client.list_objects(request).await;
        self.hear(listed);
    }

    /// Returns whether the manager accepts the spec.
    async fn deploy(&mut self, spec: &ServiceSpec) -> bool {
        self.deploy_all(vec![spec.clone()]).await
    }

    /// Returns whether the manager accepts the services. The stack keeps its other services.
    async fn deploy_all(&mut self, services: Vec<ServiceSpec>) -> bool {
        let request = DeployStackRequest {
            request_id: new_id(),
            stack: ATTACKER.into(),
            services,
            ..Default::default()
        };
        let deployed = self.client.deploy_stack(request).await;
        self.hear(deployed).is_some()
    }

    /// Records the result of a request, and returns the response.
    fn hear<M: Message>(&mut self, result: Result<Response<M>, Status>) -> Option<M> {
        let result = result.map(Response::into_inner);
        self.heard.extend(match &result {
            Ok(response) => response.encode_to_vec(),
            Err(status) => format!("{status:?}").into_bytes(),
        });
        result.ok()
    }
}
