//! A worker rejects oversized or malformed assignments as a whole. Whatever `blog` deploys, the worker must still get the
//! tasks and routes of `shop`.

use bulkhead_proto::wire::{
    Assignments, Constraint, CreateServiceRequest, DeployStackRequest, DesiredState, Image, NetworkMember,
    ServiceSpec, UserRole,
};
use bulkhead_proto::{ImageId, limits};
use bulkhead_raft::state::create;
use prost::Message as _;

use super::cluster::{TwoStackCluster, member, new_id, service};
use super::{ATTACKER, VICTIM, victim_stack};
use crate::workers::assignments::{self, SentAssignments};
use crate::workers::node_tasks::NodeTasks;
use crate::workers::secrets;

/// The total for the node's tasks, lowered to keep the tests fast.
const TASK_BYTES: usize = 16 << 20;
/// Room for the victim, and for the records of withheld tasks.
const SLACK_BYTES: usize = 256 << 10;

/// Deploys the victim and then `services`, and returns the messages with which a new session of the worker starts.
async fn first_update(cluster: &mut TwoStackCluster, services: Vec<ServiceSpec>) -> Vec<Assignments> {
    Box::pin(first_update_in_scope(cluster, ATTACKER, services)).await
}

/// Like [`first_update`], with a deployer of the stack `scope`, or of all stacks if that is empty.
async fn first_update_in_scope(
    cluster: &mut TwoStackCluster,
    scope: &str,
    services: Vec<ServiceSpec>,
) -> Vec<Assignments> {
    let mut victim = cluster.client("victim", &[(UserRole::Deployer, VICTIM)]).await;
    victim.deploy_stack(victim_stack()).await.expect("a valid stack");
    let mut attacker = cluster.client("attacker", &[(UserRole::Deployer, scope)]).await;
    let request = DeployStackRequest {
        request_id: new_id(),
        stack: ATTACKER.into(),
        services,
        ..Default::default()
    };
    attacker.deploy_stack(request).await.expect("a valid stack");
    Box::pin(cluster.settle()).await;

    let (state, ring) = (cluster.manager.replica.state(), &cluster.manager.key_ring);
    let update = assignments::plan(
        &NodeTasks::read_within(&state, cluster.worker, TASK_BYTES),
        &SentAssignments::default(),
    );
    let wanted = update.secrets.iter();
    let values = wanted
        .filter_map(|key| secrets::load_value(&state, ring, *key))
        .collect();
    let (_, messages) = update.into_parts(true, state.index(), 1, values);

    let sizes = || messages.iter().map(|message| message.encoded_len());
    assert!(sizes().all(|bytes| bytes < limits::MAX_MESSAGE_BYTES));
    assert!(sizes().sum::<usize>() < TASK_BYTES + SLACK_BYTES);
    let mut specs = messages
        .iter()
        .flat_map(|message| &message.put)
        .flat_map(|task| &task.spec);
    assert!(specs.any(|spec| spec.name == "shop_web" && !spec.secrets.is_empty()));
    let upstreams = messages.iter().flat_map(|message| &message.upstreams);
    let mut routes = upstreams.flat_map(|upstreams| &upstreams.services);
    assert!(routes.any(|to| to.name == "shop_db" && to.local_sources.iter().any(|from| from == "shop_web")));
    messages
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_beyond_the_share_of_their_stack_reach_the_worker_without_their_specs() {
    let mut cluster = Box::pin(TwoStackCluster::start()).await;
    let large = ServiceSpec {
        replicas: 300,
        environment: Vec::from(["A", "B"].map(|name| format!("{name}={}", "x".repeat(31_000)))),
        ..service(ATTACKER, "blog_web")
    };
    let messages = Box::pin(first_update(&mut cluster, vec![large])).await;
    let tasks = Vec::from_iter(messages.iter().flat_map(|message| &message.put));
    assert_eq!(tasks.len(), 302, "the worker must report on every task");
    let mut withheld_count = 0;
    for assigned in tasks {
        if assigned.spec.as_ref().expect("a spec").image_id == ImageId::WITHHELD.as_bytes() {
            withheld_count += 1;
            // The simulated worker has started it, and must not keep it running without its spec.
            assert_eq!(
                assigned.task.as_ref().expect("a task").desired(),
                DesiredState::Shutdown
            );
        }
    }
    assert!((1..50).contains(&withheld_count), "{withheld_count}");

    // Within the real total, the same stack loses nothing.
    let state = cluster.manager.replica.state();
    let update = assignments::plan(
        &NodeTasks::read(&state, cluster.worker),
        &SentAssignments::default(),
    );
    let mut specs = update.put.iter().flat_map(|task| &task.spec);
    assert!(specs.all(|spec| spec.image_id != ImageId::WITHHELD.as_bytes()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routes_of_a_large_network_are_split_and_do_not_displace_those_of_another_stack() {
    let mut cluster = Box::pin(TwoStackCluster::start()).await;
    let with_aliases = |number: usize| ServiceSpec {
        networks: vec![NetworkMember {
            aliases: (0..64).map(|alias| format!("a{number:03}-{alias:058}")).collect(),
            ..member("blog_back")
        }],
        ..service(ATTACKER, &format!("blog_s{number}"))
    };
    Box::pin(first_update_in_scope(
        &mut cluster,
        "",
        (0..68).map(with_aliases).collect(),
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_stack_that_a_confined_deployer_may_deploy_fits_in_the_messages_of_one_worker() {
    let mut cluster = Box::pin(TwoStackCluster::start()).await;
    // The routes are largest with a full network, the longest names, and the rest of the limit in aliases.
    let count = limits::MAX_NETWORK_SERVICES;
    let (aliases, clients) = (
        limits::MAX_STACK_NAMES / count - 2,
        limits::MAX_STACK_CONNECTION_RULES / count,
    );
    let name = |number: usize| format!("blog_s{number:03}-{}", "x".repeat(53));
    let largest = |number: usize| ServiceSpec {
        networks: vec![NetworkMember {
            aliases: (0..aliases)
                .map(|alias| format!("a{number:03}-{alias:058}"))
                .collect(),
            ..member("blog_back")
        }],
        allow_from: (0..clients).map(name).collect(),
        ..service(ATTACKER, &name(number))
    };
    let messages = Box::pin(first_update(&mut cluster, (0..count).map(largest).collect())).await;
    let tasks = messages.iter().flat_map(|message| &message.put);
    assert_eq!(tasks.count(), count + 2);

    let mut attacker = cluster.client("second", &[(UserRole::Deployer, ATTACKER)]).await;
    let one_more = CreateServiceRequest {
        request_id: new_id(),
        spec: Some(service(ATTACKER, "blog_more")),
        ..Default::default()
    };
    let error = attacker
        .create_service(one_more)
        .await
        .expect_err("the stack is full");
    assert!(
        error
            .message()
            .contains("would have 1025 services, network memberships and aliases"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_that_a_spec_names_as_its_files_is_not_sent_as_an_image_without_layers() {
    let mut cluster = Box::pin(TwoStackCluster::start()).await;
    let index = Image {
        id: new_id(),
        name: "multi:1".into(),
        manifest_digest: vec![2; 32],
        manifests: vec![Image::default()],
        ..Default::default()
    };
    let files_id = index.id.clone();
    cluster.manager.commit(vec![create(index)]).await;
    let spec = ServiceSpec {
        files_id: files_id.clone(),
        ..service(ATTACKER, "blog_web")
    };
    let messages = Box::pin(first_update(&mut cluster, vec![spec])).await;
    let mut images = messages.iter().flat_map(|message| &message.images);
    assert!(images.all(|image| image.id != files_id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_task_does_not_store_a_copy_of_all_its_constraints() {
    let mut cluster = Box::pin(TwoStackCluster::start()).await;
    let unmet = |number: usize| Constraint {
        key: format!("node.labels.l{number}"),
        equal: true,
        value: "x".repeat(200),
        ..Default::default()
    };
    let spec = ServiceSpec {
        constraints: (0..64).map(unmet).collect(),
        ..service(ATTACKER, "blog_web")
    };
    Box::pin(first_update(&mut cluster, vec![spec])).await;
    let state = cluster.manager.replica.state();
    let pending = state.tasks().find(|task| !task.pending_reasons.is_empty());
    assert!(pending.expect("a pending task").encoded_len() < 4_096);
}
