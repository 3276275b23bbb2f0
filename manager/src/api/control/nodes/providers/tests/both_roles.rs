//! Tests of the worker of a machine with both roles.

use bulkhead_identity::enrollment::join_token::JoinTokenSecret;
use bulkhead_proto::wire::NodeStatus;

use super::*;
use crate::ca::instance_binding::plan_worker_token;

/// Returns a cluster whose instance has a manager, and the token that this manager issues to its worker.
async fn cluster_with_manager() -> (ProviderTestCluster, String) {
    let cluster = ProviderTestCluster::start().await;
    cluster.manager.add_node(Role::Manager, NAME).await;
    let manager = cluster.node();
    cluster
        .edit_instance(|instance| {
            instance.set_role(wire::Role::Manager);
            instance.set_phase(InstancePhase::Starting);
            (instance.with_worker, instance.node_id) = (true, manager.id.clone());
        })
        .await;
    let (state, secret) = (
        cluster.manager.replica.state(),
        JoinTokenSecret::new([7; 16].into()),
    );
    let step = plan_worker_token(&state, &manager, &secret, cluster.manager.now_ms());
    cluster.manager.commit(step.changes).await;
    let token = token_text_for_node(&state, Role::Worker, "", secret).expect("a cluster");
    (cluster, token)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_is_linked_to_its_manager_and_rejoins_only_without_it() {
    let (cluster, token) = cluster_with_manager().await;
    let manager = cluster.node();
    assert_eq!(cluster.join(&token, NAME).await.as_deref(), Ok(NAME));
    let (worker, instance) = (cluster.node(), cluster.instance());
    assert_eq!([&instance.node_id, &worker.companion_id], [&manager.id; 2]);
    assert_eq!(instance.worker_id(), worker.id);
    assert!(!instance.must_report_volumes);

    cluster.edit_node(|node| node.set_status(NodeStatus::Down)).await;
    assert_eq!(cluster.rejoin().await, Err(Some(Code::Conflict)));
    let mut removal = AtomicChangeSet::default();
    removal.delete(&manager);
    cluster.manager.commit(removal.changes).await;
    cluster.rejoin().await.expect("it has no manager");
    let token = claim(&cluster.cloud).await.expect("requested");
    assert_eq!(cluster.join(&token, NAME).await.as_deref(), Ok(NAME));
    assert_ne!(cluster.node().id, worker.id);
    assert_eq!(cluster.instance().worker_id(), cluster.node().id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_cannot_join_with_another_image_or_after_its_machine_was_given_up() {
    let (cluster, token) = cluster_with_manager().await;
    cluster
        .edit_instance(|instance| instance.set_phase(InstancePhase::Draining))
        .await;
    assert_eq!(
        cluster.join(&token, NAME).await,
        Err(Some(Code::JoinTokenRejected))
    );
    cluster
        .edit_instance(|instance| instance.set_phase(InstancePhase::Starting))
        .await;
    cluster.set_image().await;
    assert_eq!(cluster.join(&token, NAME).await, Err(Some(Code::OsImageDenied)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_whose_worker_is_in_quarantine_is_not_started_without_a_quorum() {
    let (cluster, token) = cluster_with_manager().await;
    cluster.join(&token, NAME).await.expect("admitted");
    let startable = || orders::manager_machines(&cluster.manager.replica.state(), "cloud");
    assert_eq!(startable(), [NAME]);
    cluster.edit_node(|node| node.quarantined_at = 1).await;
    assert!(startable().is_empty());
}
