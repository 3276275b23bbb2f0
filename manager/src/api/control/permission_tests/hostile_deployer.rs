//! A property test in which the deployer of one stack sends random requests with the names, ids and ports of another stack.

use std::collections::BTreeMap;

use bulkhead_proto::Method;
use bulkhead_proto::object::KINDS;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{self, Kind, Object, Service, ServiceSpec, WatchRequest, event};
use bulkhead_raft::state::{IntoObject as _, ObjectKey, State, StateObject as _};
use proptest::prelude::{ProptestConfig, proptest};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};
use tonic::transport::Channel;

use super::super::object::id_text;
use super::super::tests::try_push_image;
use super::fixture::{
    CANARY, ID_COUNT, OTHER_STACK, OWN_STACK, PUBLIC_IMAGE, TestRpcRequest, TwoStackTestCluster, object_id,
};
use super::requests;
use crate::ownership::owner_stack;

const CALLS_PER_CASE: usize = 400;
/// Object names in the attacker's own stack, and names that exist in the victim's stack or resemble them.
const OWN_NAMES: &[&str] = &["shop_db", "shop_web", "shop_new"];
const HOSTILE_NAMES: &[&str] = &[
    "billing_db",
    "billing_shared",
    "billing_new",
    "billing_db-",
    "billing",
    "db",
    "db-",
];
const IMAGE_NAMES: &[&str] = &[
    PUBLIC_IMAGE,
    "shop_db:1",
    "billing_db:1",
    "billing//billing_db:1",
    "app:1",
];

/// A generator of random requests from a hostile user. Most arguments are valid, so that an unrelated error
/// does not mask the effect of a hostile argument.
struct HostileRequestGenerator {
    rng: StdRng,
    /// A request for an image whose blobs the attacker has pushed.
    image: wire::CreateImageRequest,
}

impl HostileRequestGenerator {
    fn pick<T: Copy>(&mut self, options: &[T]) -> T {
        *options.choose(&mut self.rng).expect("there are options")
    }

    fn is_hostile(&mut self) -> bool {
        self.rng.random_ratio(1, 3)
    }

    fn flag(&mut self) -> bool {
        self.rng.random()
    }

    fn request_id(&mut self) -> Vec<u8> {
        self.rng.random::<[u8; 16]>().to_vec()
    }

    fn existing_id(&mut self) -> Vec<u8> {
        object_id(self.rng.random_range(0..ID_COUNT))
    }

    fn new_id(&mut self) -> Vec<u8> {
        if self.is_hostile() {
            self.existing_id()
        } else {
            self.request_id()
        }
    }

    fn optional_id(&mut self) -> Vec<u8> {
        if self.is_hostile() {
            self.existing_id()
        } else {
            Vec::new()
        }
    }

    fn name(&mut self) -> String {
        let names = if self.is_hostile() {
            HOSTILE_NAMES
        } else {
            OWN_NAMES
        };
        self.pick(names).into()
    }

    fn stack(&mut self) -> String {
        let stacks: &[&str] = if self.is_hostile() {
            &[OTHER_STACK, ""]
        } else {
            &[OWN_STACK]
        };
        self.pick(stacks).into()
    }

    /// Returns a random object name, id or id prefix.
    fn selector(&mut self) -> String {
        if self.flag() {
            return self.name();
        }
        let mut id = id_text(&self.existing_id());
        id.truncate(self.pick(&[4, 12, 26, 26]));
        id
    }

    fn optional_selector(&mut self) -> String {
        if self.flag() {
            self.selector()
        } else {
            String::new()
        }
    }

    fn kind(&mut self) -> Kind {
        self.pick(KINDS).kind
    }

    /// Returns a random service spec with up to two references to other objects.
    fn spec(&mut self, name: String) -> ServiceSpec {
        let mut spec = message!(ServiceSpec {
            name: name,
            stack: self.stack(),
            image_name: PUBLIC_IMAGE,
            replicas: 1_u32
        });
        for _ in 0..self.rng.random_range(0..3) {
            match self.rng.random_range(0..10) {
                0 => (spec.image_name, spec.image_id) = (self.pick(IMAGE_NAMES).into(), self.optional_id()),
                1 => spec.files_id = self.existing_id(),
                2 => spec.secrets.push(message!(SecretReference {
                    name: self.selector(),
                    secret_id: self.optional_id()
                })),
                3 => spec.configs.push(message!(ConfigReference {
                    name: self.selector(),
                    config_id: self.optional_id(),
                    path: "/config"
                })),
                4 => spec.volumes.push(message!(VolumeMount {
                    source: self.name(),
                    path: "/data"
                })),
                5 => spec.networks.push(message!(NetworkMember {
                    name: self.selector(),
                    aliases: [self.name()]
                })),
                6 => spec.ports.push(message!(PublishedPort {
                    host: self.rng.random_range(8_000..8_006_u32),
                    target: 80_u32
                })),
                7 => spec.upstreams.push(message!(Upstream {
                    service: self.name(),
                    port: 80_u32
                })),
                8 => spec
                    .depends_on
                    .push(message!(Dependency { service: self.name() })),
                _ => spec.allow_from.push(self.name()),
            }
        }
        spec
    }

    fn read(&mut self) -> TestRpcRequest {
        match self.rng.random_range(0..10) {
            0 | 1 => TestRpcRequest::new(
                Method::ControlListObjects,
                &message!(ListRequest {
                    kind: self.kind(),
                    selector: self.optional_selector(),
                    all: true
                }),
            ),
            2 => TestRpcRequest::new(
                Method::ControlListObjects,
                &message!(ListRequest {
                    kind: Kind::Task,
                    service: self.optional_selector(),
                    node: self.pick(&["", "worker-1"])
                }),
            ),
            3 => TestRpcRequest::new(
                Method::ControlExplain,
                &message!(ExplainRequest {
                    service: self.selector()
                }),
            ),
            4 => TestRpcRequest::new(
                Method::ControlExplain,
                &message!(ExplainRequest {
                    task: self.selector()
                }),
            ),
            5 => TestRpcRequest::new(
                Method::ControlGetExposure,
                &message!(GetExposureRequest {
                    secret: self.optional_selector(),
                    node: self.pick(&["", "worker-1"])
                }),
            ),
            6 => TestRpcRequest::new(
                Method::ControlGetTrafficStats,
                &message!(GetTrafficStatsRequest {
                    service: self.optional_selector()
                }),
            ),
            7 => TestRpcRequest::new(
                Method::ControlLogs,
                &message!(LogsRequest {
                    service: self.optional_selector(),
                    task: self.optional_selector(),
                    stack: self.pick(&["", "", OTHER_STACK])
                }),
            ),
            8 => requests::exec(self.selector(), self.optional_selector()),
            _ => TestRpcRequest::new(
                self.pick(&[
                    Method::ControlGetClusterStatus,
                    Method::ControlGetHealth,
                    Method::ControlGetCurrentUser,
                ]),
                &(),
            ),
        }
    }

    fn write(&mut self, state: &State) -> TestRpcRequest {
        let request_id = self.request_id();
        match self.rng.random_range(0..14) {
            0 => TestRpcRequest::new(
                Method::ControlCreateSecret,
                &message!(CreateSecretRequest {
                    request_id: request_id,
                    secret_id: self.new_id(),
                    name: self.name(),
                    stack: self.stack(),
                    value: "x",
                    replace: self.flag()
                }),
            ),
            1 => TestRpcRequest::new(
                Method::ControlCreateConfig,
                &message!(CreateConfigRequest {
                    request_id: request_id,
                    config_id: self.new_id(),
                    name: self.name(),
                    stack: self.stack(),
                    value: "x",
                    replace: self.flag()
                }),
            ),
            2 => TestRpcRequest::new(
                Method::ControlCreateVolume,
                &message!(CreateVolumeRequest {
                    request_id: request_id,
                    volume_id: self.new_id(),
                    name: self.name(),
                    stack: self.stack(),
                    replaces: self.optional_id()
                }),
            ),
            3 => TestRpcRequest::new(
                Method::ControlReplaceVolume,
                &message!(ReplaceVolumeRequest {
                    request_id: request_id,
                    replacement_id: self.existing_id()
                }),
            ),
            4 => {
                let network = message!(Network {
                    id: self.new_id(),
                    name: self.name(),
                    stack: self.stack()
                });
                TestRpcRequest::new(
                    Method::ControlCreateObject,
                    &message!(CreateRequest {
                        request_id: request_id,
                        object: network.into_object()
                    }),
                )
            }
            5 | 6 => TestRpcRequest::new(
                Method::ControlRemoveObject,
                &message!(RemoveRequest {
                    request_id: request_id,
                    kind: self.kind(),
                    selector: self.selector(),
                    force: self.flag()
                }),
            ),
            7 => TestRpcRequest::new(
                Method::ControlShareObject,
                &message!(ShareObjectRequest {
                    request_id: request_id,
                    kind: self.kind(),
                    selector: self.selector(),
                    stack_add: [self.stack()],
                    stack_rm: [self.stack()]
                }),
            ),
            8 => TestRpcRequest::new(
                Method::ControlCreateImage,
                &wire::CreateImageRequest {
                    request_id,
                    image_id: self.new_id(),
                    name: self.pick(IMAGE_NAMES).into(),
                    stack: self.stack(),
                    stage: self.flag(),
                    ..self.image.clone()
                },
            ),
            9 => TestRpcRequest::new(
                Method::ControlRebalanceServices,
                &message!(RebalanceServicesRequest {
                    request_id: request_id,
                    service: self.optional_selector(),
                    dry_run: self.flag()
                }),
            ),
            10 => {
                let name = self.name();
                TestRpcRequest::new(
                    Method::ControlCreateService,
                    &message!(CreateServiceRequest {
                        request_id: request_id,
                        service_id: self.new_id(),
                        spec: self.spec(name)
                    }),
                )
            }
            11 => {
                let name = self.name();
                let version = state.named::<Service>(&name).map_or(0, Service::version);
                TestRpcRequest::new(
                    Method::ControlUpdateService,
                    &message!(UpdateServiceRequest {
                        request_id: request_id,
                        selector: name.clone(),
                        spec: self.spec(name),
                        version: version
                    }),
                )
            }
            _ => self.deploy(request_id),
        }
    }

    fn deploy(&mut self, request_id: Vec<u8>) -> TestRpcRequest {
        let name = self.name();
        let spec = self.spec(name);
        let mut request = message!(DeployStackRequest {
            request_id: request_id,
            stack: spec.stack.clone(),
            services: [spec],
            prune: self.is_hostile(),
            dry_run: self.flag()
        });
        match self.rng.random_range(0..5) {
            0 => request.secrets.push(message!(StackValue {
                name: self.name(),
                value: self.request_id()
            })),
            1 => request.configs.push(message!(StackValue {
                name: self.name(),
                value: self.request_id()
            })),
            2 => request.staged_image_ids.push(self.existing_id()),
            _ => {}
        }
        TestRpcRequest::new(Method::ControlDeployStack, &request)
    }
}

/// Returns all objects that do not belong to the attacker's stack. Omits the TUF metadata, which legitimately
/// changes when the attacker first uses an image.
fn foreign_objects(state: &State) -> BTreeMap<ObjectKey, Object> {
    let kinds = KINDS.iter().filter(|about| about.kind != Kind::TrustFile);
    let all = kinds.flat_map(|about| state.list(about.kind));
    let foreign = all.filter_map(|stored| {
        let object = stored.object.as_ref()?;
        let is_own = owner_stack(state, object) == Some(OWN_STACK)
            || matches!(object, bulkhead_proto::wire::object::Object::Stack(stack) if stack.name == OWN_STACK && stack.limits.is_none());
        (!is_own).then_some((object.key()?, Object::clone(stored)))
    });
    foreign.collect()
}

/// Returns whether an object was created with an id from the fixture. The attacker proposes these ids.
fn has_new_object_with_known_id(before: &State, after: &State) -> bool {
    let with_id = |id: Vec<u8>| {
        KINDS
            .iter()
            .filter_map(move |about| ObjectKey::parse(about.kind, &id))
    };
    let mut keys = (0..ID_COUNT).map(object_id).flat_map(with_id);
    keys.any(|key| before.get(key).is_none() && after.get(key).is_some())
}

/// Watches all retained events as the attacker, and checks that none is about another stack.
async fn check_events(cluster: &TwoStackTestCluster, channel: Channel) {
    let request = WatchRequest {
        oldest: true,
        ..Default::default()
    };
    let (mut reached, last) = (0, cluster.manager.replica.index());
    let watch = ControlClient::new(channel).watch(request).await;
    let mut watch = watch.expect("a deployer may watch").into_inner();
    let mut count = 0;
    while reached < last {
        let response = watch
            .message()
            .await
            .expect("no error")
            .expect("a watch does not end");
        reached = response.index;
        count += response.events.len();
        for event in response.events {
            let text = String::from_utf8_lossy(&prost::Message::encode_to_vec(&event)).into_owned();
            assert!(!text.contains(CANARY), "{event:?}");
            if let Some(event::Change::Deleted(deleted)) = &event.change {
                assert_ne!(deleted.id, object_id(ID_COUNT - 1), "{event:?}");
            }
        }
    }
    assert!(count > 0, "the deployer sees the events of its own stack");
}

async fn attack(seed: u64) {
    let cluster = TwoStackTestCluster::start().await;
    let channel = cluster.deployer().await;
    let image = try_push_image(&mut ControlClient::new(channel.clone()), "app:1").await;
    let mut attacker = HostileRequestGenerator {
        rng: StdRng::seed_from_u64(seed),
        image: image.expect("a deployer may push blobs"),
    };
    let replica = &cluster.manager.replica;
    let foreign = foreign_objects(&replica.state());
    let mut commits = 0;
    for _ in 0..CALLS_PER_CASE {
        let before = replica.state();
        let call = if attacker.flag() {
            attacker.read()
        } else {
            attacker.write(&before)
        };
        let text = call.send(&channel).await.text();
        assert!(
            !text.contains(CANARY),
            "{call:?} revealed another stack: {text:?}"
        );
        assert!(
            foreign_objects(&replica.state()) == foreign,
            "{call:?} changed another stack"
        );
        assert!(
            !has_new_object_with_known_id(&before, &replica.state()),
            "{call:?} chose the id of an object"
        );
        commits += usize::from(replica.state().objects_digest() != before.objects_digest());
    }
    assert!(commits > 0, "some requests are valid");
    check_events(&cluster, channel).await;
}

proptest! {
    // A seed has no simpler form, so shrinking would not help.
    #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(12) })]

    #[test]
    fn deployer_of_one_stack_can_neither_change_nor_read_another_stack(seed: u64) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        runtime.expect("a runtime").block_on(Box::pin(attack(seed)));
    }
}
