//! Tests of stack ownership. In each test, a deployer of the stack `shop` tries one way to access the stack
//! `billing`.

mod over_mtls;
mod ports;
mod sharing;

use bulkhead_proto::object::{IntoObject as _, StateObject as _};
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::{
    Config, ConfigReference, CreateConfigRequest, CreateServiceRequest, CreateVolumeRequest, Dependency,
    Image, Network, NetworkMember, Object, PublishMode, PublishedPort, RoleBinding, Secret, SecretReference,
    Service, ServiceSpec, ServiceVersion, UserRole, Volume, VolumeMount,
};
use bulkhead_proto::{Code, stack_name, status_error};
use bulkhead_raft::state::{State, current_spec};
use tonic::Status;

use super::change::PlannedTransaction;
use super::create;
use super::object::id_text;
use super::storage::volumes;
use super::testing::{apply_plan, assert_error, image, secret, service, state, task};
use super::workloads::{configs, services};
use crate::auth::visibility::view;
use crate::ownership::check_changes;

const SECRET: [u8; 16] = [10; 16];
const IMAGE: [u8; 16] = [14; 16];

fn deployer(stack: &str) -> UserAccess {
    UserAccess::new("ci", &[RoleBinding::new(UserRole::Deployer, stack)])
}

fn admin() -> UserAccess {
    UserAccess::admin("root")
}

/// Returns one object of each kind that the stack `billing` can own. The service publishes port 443.
fn billing_objects() -> Vec<Object> {
    macro_rules! owned {
        ($kind:ident, $id:expr, $name:expr) => {
            $kind {
                id: $id.to_vec(),
                name: $name.into(),
                stack: "billing".into(),
                ..Default::default()
            }
            .into_object()
        };
    }
    vec![
        owned!(Secret, SECRET, "billing_key"),
        owned!(Config, [11; 16], "billing_conf"),
        owned!(Volume, [12; 16], "billing_data-1"),
        owned!(Network, [13; 16], "billing_net"),
        owned!(Image, IMAGE, "billing//api:1"),
        service(15, "billing_api", 1, |spec| {
            spec.stack = "billing".into();
            spec.ports = vec![port(443, PublishMode::Host)];
        }),
    ]
}

/// Returns a cluster state with the objects of the stack `billing`, and with an image and a secret that
/// belong to no stack.
fn cluster() -> State {
    state(
        [image(1, "web:1"), secret(2, "token")]
            .into_iter()
            .chain(billing_objects()),
    )
}

/// Plans, checks and applies a request of a user with the permissions `access`, as the control service does.
fn commit(
    state: &mut State,
    access: &UserAccess,
    decide: impl FnOnce(&State) -> Result<PlannedTransaction, Status>,
) -> Result<(), Status> {
    let plan = decide(&view(state.clone(), access))?;
    check_changes(state, access, &plan.changes)?;
    let request_id = u128::from(state.index()).to_be_bytes();
    apply_plan(state, &request_id, plan);
    Ok(())
}

/// Creates the service `shop_web`, after the callback `edit` has modified its spec.
fn create_service(
    state: &mut State,
    access: &UserAccess,
    edit: impl FnOnce(&mut ServiceSpec),
) -> Result<(), Status> {
    let mut spec = ServiceSpec {
        name: "shop_web".into(),
        stack: "shop".into(),
        image_name: "web:1".into(),
        ..Default::default()
    };
    edit(&mut spec);
    let request = CreateServiceRequest {
        service_id: vec![20; 16],
        spec: Some(spec),
        ..Default::default()
    };
    commit(state, access, |view| services::create(view, &request, 1))
}

fn store_config(
    state: &mut State,
    access: &UserAccess,
    stack: &str,
    name: &str,
    id: u8,
) -> Result<(), Status> {
    let request = CreateConfigRequest {
        config_id: vec![id; 16],
        name: name.into(),
        value: vec![id],
        stack: stack.into(),
        replace: true,
        ..Default::default()
    };
    commit(state, access, |view| configs::create(view, &request))
}

fn code(result: Result<(), Status>) -> Option<Code> {
    result
        .err()
        .map(|status| status_error::code(&status).expect("a stable error code"))
}

fn port(host: u32, mode: PublishMode) -> PublishedPort {
    PublishedPort {
        host,
        target: 80,
        mode: mode.into(),
        ..Default::default()
    }
}

fn use_secret(spec: &mut ServiceSpec, name: &str, id: &[u8]) {
    spec.secrets.push(SecretReference {
        name: name.into(),
        secret_id: id.to_vec(),
        ..Default::default()
    });
}

fn mount(spec: &mut ServiceSpec, source: &str) {
    spec.volumes.push(VolumeMount {
        source: source.into(),
        path: "/data".into(),
        read_only: true,
        no_copy: false,
    });
}

type SpecEdit = fn(&mut ServiceSpec);

/// Each way in which a service spec can refer to an object of the stack `billing`.
const USES: [(&str, SpecEdit); 9] = [
    ("secret", |spec| use_secret(spec, "billing_key", &[])),
    ("secret by id", |spec| use_secret(spec, "key", &SECRET)),
    ("TLS secret", |spec| {
        use_secret(spec, "billing_key", &[]);
        spec.secrets[0].tls_port = 8443;
        spec.ports.push(port(8443, PublishMode::Unspecified));
    }),
    ("config", |spec| {
        spec.configs.push(ConfigReference {
            name: "billing_conf".into(),
            path: "/conf".into(),
            ..Default::default()
        });
    }),
    ("volume", |spec| mount(spec, "billing_data-1")),
    ("network", |spec| {
        spec.networks.push(NetworkMember {
            name: "billing_net".into(),
            ..Default::default()
        });
    }),
    ("image", |spec| spec.image_name = "billing//api:1".into()),
    ("image by id", |spec| spec.image_name = id_text(&IMAGE)),
    ("uploaded files", |spec| spec.files_id = IMAGE.to_vec()),
];

#[test]
fn service_cannot_use_an_object_of_another_stack_even_if_an_admin_creates_it() {
    for (route, edit) in USES {
        let status = create_service(&mut cluster(), &admin(), edit).expect_err(route);
        assert_error(&status, Code::NotShared, "stack shop", "--with shop");
    }
}

#[test]
fn error_for_an_object_of_another_stack_is_the_same_as_for_a_missing_object() {
    for (route, edit) in USES {
        let [existing, missing] = [cluster(), state([image(1, "web:1")])]
            .map(|mut state| create_service(&mut state, &deployer("shop"), edit).expect_err(route));
        assert_eq!(format!("{existing:?}"), format!("{missing:?}"), "{route}");
        let code = status_error::code(&existing).expect("a stable error code");
        assert_error(&existing, code, "", "bulkhead stack share");
    }
}

#[test]
fn deployer_can_use_only_volumes_with_the_name_prefix_of_its_stack() {
    for source in [
        "billing_data-{{.Task.Slot}}",
        "shop{{.Task.Slot}}_data",
        "future_data",
        "data",
    ] {
        let created = create_service(&mut cluster(), &deployer("shop"), |spec| mount(spec, source));
        assert_eq!(code(created), Some(Code::NotShared), "{source}");
    }
    let own = |spec: &mut ServiceSpec| mount(spec, "shop_data-{{.Task.Slot}}");
    assert_eq!(code(create_service(&mut cluster(), &deployer("shop"), own)), None);
}

#[test]
fn secret_outside_any_stack_requires_a_cluster_wide_role() {
    let bindings = [
        RoleBinding::new(UserRole::Deployer, "shop"),
        RoleBinding::new(UserRole::Viewer, ""),
    ];
    for (access, expected) in [
        (deployer("shop"), Some(Code::UnknownReference)),
        (UserAccess::new("ci", &bindings), Some(Code::NotShared)),
        (deployer(""), None),
    ] {
        let created = create_service(&mut cluster(), &access, |spec| use_secret(spec, "token", &[]));
        assert_eq!(code(created), expected, "{access:?}");
    }
}

#[test]
fn deployer_cannot_create_a_service_outside_of_its_stack() {
    for (stack, name) in [
        ("billing", "billing_x"),
        ("", "web"),
        ("shop_a", "shop_a_b"),
        ("shop-a", "shop-a_b"),
    ] {
        let edit = |spec: &mut ServiceSpec| (spec.stack, spec.name) = (stack.into(), name.into());
        assert_eq!(
            code(create_service(&mut cluster(), &deployer("shop"), edit)),
            Some(Code::Denied),
            "{name}"
        );
    }
}

#[test]
fn deployer_cannot_create_objects_with_names_outside_its_stack() {
    for name in [
        "billing_conf",
        "billing_new",
        "future_conf",
        "shop-a_conf",
        "conf",
    ] {
        for (stack, expected) in [
            ("", Code::Denied),
            ("billing", Code::Denied),
            ("shop", Code::OtherOwner),
        ] {
            let stored = store_config(&mut cluster(), &deployer("shop"), stack, name, 30);
            assert_eq!(code(stored), Some(expected), "{name} for '{stack}'");
        }
    }
}

#[test]
fn error_for_a_forbidden_name_does_not_reveal_whether_the_other_stack_exists() {
    let [existing, missing] = [cluster(), state([])].map(|mut state| {
        store_config(&mut state, &deployer("shop"), "", "billing_conf", 30).expect_err("denied")
    });
    assert_eq!(format!("{existing:?}"), format!("{missing:?}"));
}

#[test]
fn stack_cannot_overwrite_another_stacks_secret_even_if_an_admin_deploys_it() {
    let mut state = cluster();
    store_config(&mut state, &admin(), "", "common", 30).expect("a config of no stack");
    store_config(&mut state, &admin(), "billing", "custom", 31).expect("a name without a prefix");
    for name in ["billing_conf", "billing_new", "common", "custom"] {
        assert_eq!(
            code(store_config(&mut state, &admin(), "shop", name, 32)),
            Some(Code::OtherOwner),
            "{name}"
        );
    }
}

#[test]
fn name_prefix_assigns_an_object_to_a_stack_only_if_that_stack_exists() {
    for (name, owner) in [("billing_new", "billing"), ("db_password", "")] {
        let mut state = cluster();
        store_config(&mut state, &admin(), "", name, 30).expect(name);
        assert_eq!(state.named::<Config>(name).expect(name).stack, owner);
    }
}

#[test]
fn transaction_cannot_change_the_owner_of_an_object() {
    let mut state = cluster();
    let secret = state.by_id::<Secret>(&SECRET).expect("a secret").clone();
    for (access, expected) in [(deployer("shop"), Code::Denied), (admin(), Code::OtherOwner)] {
        let plan = PlannedTransaction::edit(&secret, |secret| secret.stack = "shop".into());
        assert_eq!(code(commit(&mut state, &access, |_| Ok(plan))), Some(expected));
    }
}

#[test]
fn deployer_cannot_delete_an_object_of_another_stack_or_of_the_cluster() {
    let mut state = cluster();
    let secret = PlannedTransaction::default().delete(state.by_id::<Secret>(&SECRET).expect("a secret"));
    let cluster = PlannedTransaction::default().delete(state.cluster().expect("a cluster"));
    for (access, plan) in [(deployer("shop"), secret), (deployer(""), cluster)] {
        assert_eq!(
            code(commit(&mut state, &access, |_| Ok(plan))),
            Some(Code::Denied)
        );
    }
}

#[test]
fn error_for_the_id_of_another_stacks_object_does_not_name_the_object() {
    let status =
        store_config(&mut cluster(), &deployer("shop"), "shop", "shop_conf", 11).expect_err("the id");
    assert_eq!(status_error::code(&status), Some(Code::Conflict));
    assert!(!format!("{status:?}").contains("billing"), "{status:?}");
}

#[test]
fn secret_name_in_a_spec_does_not_match_the_id_prefix_of_another_stacks_secret() {
    let name = id_text(&SECRET)[..16].to_owned();
    let created = create_service(&mut cluster(), &admin(), |spec| {
        (spec.stack, spec.name) = (String::new(), "web".into());
        use_secret(spec, &name, &[]);
    });
    assert_eq!(code(created), Some(Code::UnknownReference));
}

#[test]
fn stack_cannot_name_an_object_after_the_id_prefix_of_another_object() {
    let name = id_text(&[11; 16])[..16].to_owned();
    let stored = store_config(&mut cluster(), &admin(), "shop", &name, 30);
    assert_eq!(code(stored), Some(Code::NameTaken));
}

#[test]
fn stack_and_a_service_outside_it_never_share_a_prefix() {
    let outside = |state: &mut State, access: &UserAccess, name: &str| {
        code(create_service(state, access, |spec| {
            (spec.name, spec.stack) = (name.into(), String::new())
        }))
    };
    let mut state = cluster();
    assert_eq!(
        outside(&mut state, &admin(), "billing_web"),
        Some(Code::OtherOwner)
    );
    for name in ["billing_web", "shop_web", "my_web"] {
        assert_eq!(
            outside(&mut state, &deployer("shop"), name),
            Some(Code::Denied),
            "{name}"
        );
    }
    assert_eq!(outside(&mut state, &admin(), "my_web"), None);
    assert_eq!(
        code(store_config(&mut state, &admin(), "my", "my_conf", 30)),
        Some(Code::NameTaken)
    );
    assert_eq!(code(store_config(&mut state, &admin(), "", "my_conf", 30)), None);
}

#[test]
fn deployer_cannot_create_a_network_for_another_stack() {
    for (stack, name) in [("billing", "billing_x"), ("", "front")] {
        let network = Network {
            name: name.into(),
            stack: stack.into(),
            ..Default::default()
        };
        let created = commit(&mut cluster(), &deployer("shop"), |view| {
            create::create(view, &network.into_any(), vec![30; 16])
        });
        assert_eq!(code(created), Some(Code::Denied), "{name}");
    }
}

#[test]
fn volume_copy_and_encryption_key_belong_to_the_same_stack_as_the_volume() {
    let request = CreateVolumeRequest {
        volume_id: vec![30; 16],
        name: "copy".into(),
        stack: "shop".into(),
        size_bytes: 1 << 30,
        replaces: vec![12; 16],
        ..Default::default()
    };
    let key = || Ok(Secret::of(&secret(31, "volume-key")).expect("a secret").clone());
    let mut state = cluster();
    let stolen = commit(&mut state, &deployer("shop"), |view| {
        volumes::create(view, &request, 0, key)
    });
    assert_eq!(code(stolen), Some(Code::NotFound));
    commit(&mut state, &deployer("billing"), |view| {
        volumes::create(view, &request, 0, key)
    })
    .expect("the owner");
    assert_eq!(
        state
            .named::<Volume>("billing_copy")
            .expect("the replacement")
            .stack,
        "billing"
    );
    assert_eq!(
        state
            .named::<Secret>("billing_volume-key")
            .expect("the key")
            .stack,
        "billing"
    );
}

#[test]
fn deployer_cannot_publish_a_port_of_another_stack_or_learn_which_service_uses_it() {
    // An update has moved `billing_api` from port 443 to 444, but one of its tasks still publishes 443.
    let mut updating = cluster();
    let old = updating
        .named::<Service>("billing_api")
        .expect("a service")
        .clone();
    let mut spec = current_spec(&old).expect("a spec").clone();
    spec.ports[0].host = 444;
    let update = PlannedTransaction::edit(&old, |service| {
        service.versions.push(ServiceVersion {
            number: 2,
            spec: Some(spec),
            created_at: 0,
        });
    });
    let old_task = bulkhead_proto::wire::change::Change::Create(task(40, 15, |task| task.spec_version = 1));
    apply_plan(&mut updating, &[1; 16], update.with(old_task));
    for state in [cluster(), updating] {
        for mode in [PublishMode::Host, PublishMode::Unspecified] {
            let publish = |spec: &mut ServiceSpec| spec.ports.push(port(443, mode));
            let status = create_service(&mut state.clone(), &deployer("shop"), publish).expect_err("in use");
            assert_eq!(status_error::code(&status), Some(Code::InUse));
            assert!(!format!("{status:?}").contains("billing"), "{status:?}");
        }
    }
}

#[test]
fn service_cannot_depend_on_a_service_that_its_deployer_may_not_read() {
    for (dependency, expected) in [("billing_api", Some(Code::Denied)), ("shop_db", None)] {
        let created = create_service(&mut cluster(), &deployer("shop"), |spec| {
            spec.depends_on.push(Dependency {
                service: dependency.into(),
                ..Default::default()
            });
        });
        assert_eq!(code(created), expected, "{dependency}");
    }
}

#[test]
fn stack_specific_image_overrides_a_cluster_image_only_for_that_stack() {
    for (owner, expected) in [("shop", [30; 16]), ("billing", [1; 16])] {
        let own = Image {
            id: vec![30; 16],
            name: stack_name::stored_image_name(owner, "web:1"),
            stack: owner.into(),
            shared_with: vec!["shop".into()],
            ..Default::default()
        };
        let mut state = state([image(1, "web:1"), own.into_object()]);
        create_service(&mut state, &deployer("shop"), |_| {}).expect("an image");
        let spec = state.named::<Service>("shop_web").and_then(current_spec);
        assert_eq!(spec.expect("a service").image_id, expected, "{owner}");
    }
}

#[test]
fn volume_cannot_be_created_on_a_node_that_the_limits_of_its_stack_exclude() {
    use bulkhead_proto::constraint::PlacementConstraint;
    use bulkhead_proto::wire::{Role, Stack, StackLimits};

    let constraint: PlacementConstraint = "node.name!=vault".parse().expect("a valid constraint");
    let stack = Stack {
        id: vec![9; 16],
        name: "shop".into(),
        limits: Some(StackLimits {
            constraints: vec![(&constraint).into()],
            ..Default::default()
        }),
        meta: None,
    };
    let worker = |id, name| super::testing::node(id, name, Role::Worker);
    let mut state = state([worker(1, "vault"), worker(2, "web"), stack.into_object()]);
    for (node, expected) in [("vault", Some(Code::StackLimit)), ("web", None)] {
        let request = CreateVolumeRequest {
            volume_id: vec![3; 16],
            name: "shop_data".into(),
            stack: "shop".into(),
            node: node.into(),
            ..Default::default()
        };
        let create = |view: &State| volumes::create(view, &request, 0, || Ok(Secret::default()));
        assert_eq!(
            code(commit(&mut state, &deployer("shop"), create)),
            expected,
            "{node}"
        );
    }
}

#[test]
fn deployer_cannot_fill_the_replicated_state_but_can_clean_up_a_full_stack() {
    let config = |id: u8, stack: &str| Config {
        id: vec![id; 16],
        name: format!("{stack}_{id}"),
        stack: stack.into(),
        value: vec![0; 1 << 20],
        ..Default::default()
    };
    let web = service(1, "shop_web", 1, |spec| spec.stack = "shop".into());
    let state = state((0..64).map(|id| config(id, "shop").into_object()).chain([web]));
    let enforce = |access: UserAccess, plan| {
        code(super::access::stack_limits::enforce(&state, &access, plan).map(drop))
    };
    let growth = |stack| PlannedTransaction::default().create(config(99, stack));
    assert_eq!(enforce(deployer("shop"), growth("shop")), Some(Code::OverLimit));
    assert_eq!(enforce(deployer("billing"), growth("billing")), None);
    assert_eq!(enforce(admin(), growth("shop")), None);
    let removal = services::remove(state.named("shop_web").expect("the service exists"));
    assert_eq!(enforce(deployer("shop"), removal), None);
}
