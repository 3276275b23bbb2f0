//! Tests of `group rejoin`.

use bulkhead_proto::wire::update_group_request::Change;
use bulkhead_proto::wire::{NodeStatus, RejoinWorkers, UpdateGroupRequest};
use bulkhead_raft::state::delete;

use super::*;
use crate::recovery::new_epoch::{apply, first_index};
use crate::recovery::provider_fence::awaited_provider;

impl ProviderTestCluster {
    /// Starts a cluster whose instance has joined, and whose node is down.
    async fn with_down_worker() -> Self {
        let cluster = Self::start().await;
        let token = claim(&cluster.cloud).await.expect("pending");
        cluster.join(&token, "").await.expect("admitted");
        cluster
            .edit_instance(|instance| instance.set_phase(InstancePhase::Ready))
            .await;
        cluster.edit_node(|node| node.set_status(NodeStatus::Down)).await;
        cluster
    }

    pub(super) fn node(&self) -> Node {
        self.manager
            .replica
            .state()
            .named::<Node>(NAME)
            .cloned()
            .expect("joined")
    }

    pub(super) async fn edit_node(&self, edit: impl FnOnce(&mut Node)) {
        let mut node = self.node();
        edit(&mut node);
        self.manager.commit(vec![replace(node)]).await;
    }

    pub(super) async fn rejoin(&self) -> Result<(), Option<Code>> {
        let request = UpdateGroupRequest {
            request_id: self.manager.request_id().expect("random").to_wire(),
            selector: "workers".into(),
            change: Some(Change::Rejoin(RejoinWorkers::default())),
        };
        let mut admin = ControlClient::new(self.manager.channel(&self.manager.admin));
        let response = admin.update_group(request).await;
        response.map(drop).map_err(|status| status_error::code(&status))
    }

    async fn orders_while_running(&self) -> Vec<(MachineAction, String)> {
        self.sync(&self.cloud, vec![running(NAME)]).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_of_a_suspended_group_rejoins_with_its_labels_and_volumes() {
    let cluster = ProviderTestCluster::with_down_worker().await;
    let old = cluster.node();
    let volume = Volume {
        id: vec![3; 16],
        name: "data".into(),
        node_id: old.id.clone(),
        ..Default::default()
    };
    cluster.manager.commit(vec![create(volume)]).await;
    cluster.edit_group(|group| group.suspended = true).await;
    cluster.rejoin().await.expect("it is down");
    assert_eq!(
        cluster.orders_while_running().await,
        only(MachineAction::Rejoin, NAME)
    );
    assert_eq!(claim(&cluster.other).await, Err(Some(Code::NotFound)));
    let token = claim(&cluster.cloud).await.expect("requested");
    assert!(!cluster.instance().must_report_volumes);
    assert_eq!(cluster.join(&token, NAME).await.as_deref(), Ok(NAME));
    assert!(cluster.instance().must_report_volumes);

    let (state, new) = (cluster.manager.replica.state(), cluster.node());
    assert_ne!(new.id, old.id);
    assert_eq!((&new.labels, &new.id), (&old.labels, &cluster.instance().node_id));
    assert_eq!(state.by_id::<Volume>(&[3; 16]).expect("kept").node_id, new.id);
    assert!(state.by_id::<Group>(&GROUP).expect("kept").suspended);
    cluster.edit_node(|node| node.set_status(NodeStatus::Down)).await;
    assert_eq!(claim(&cluster.cloud).await, Err(Some(Code::Conflict)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machine_is_restarted_only_on_request_and_only_until_it_has_booted_with_its_token() {
    let cluster = ProviderTestCluster::with_down_worker().await;
    assert_eq!(cluster.orders_while_running().await, []);
    assert_eq!(claim(&cluster.cloud).await, Err(Some(Code::Conflict)));
    cluster.rejoin().await.expect("it is down");
    claim(&cluster.cloud).await.expect("requested");
    let failed = report(NAME, MachineState::Running, |status| {
        status.error = "no stop".into()
    });
    for unfinished in [report(NAME, MachineState::Stopped, |_| {}), failed] {
        let orders = cluster.sync(&cluster.cloud, vec![unfinished]).await;
        assert_eq!(orders, only(MachineAction::Rejoin, NAME));
    }
    assert_eq!(cluster.machine().error, "no stop");
    assert_eq!(cluster.orders_while_running().await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_is_connected_quarantined_or_removed_does_not_rejoin() {
    let cluster = ProviderTestCluster::with_down_worker().await;
    cluster.rejoin().await.expect("it is down");
    let token = claim(&cluster.cloud).await.expect("requested");
    let assert_denied = async |code: Code| {
        assert_eq!(cluster.join(&token, NAME).await, Err(Some(code)));
        assert_eq!(claim(&cluster.cloud).await, Err(Some(Code::Conflict)));
        assert_eq!(cluster.rejoin().await, Err(Some(Code::Conflict)));
    };
    cluster.edit_node(|node| node.set_status(NodeStatus::Ready)).await;
    assert_denied(Code::JoinTokenName).await;
    cluster
        .edit_node(|node| {
            node.set_status(NodeStatus::Down);
            node.quarantined_at = 1;
            node.keys.clear();
        })
        .await;
    assert_denied(Code::JoinTokenName).await;
    cluster.manager.commit(vec![delete(&cluster.node())]).await;
    assert_denied(Code::JoinTokenRejected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspect_worker_rejoins_only_if_it_has_had_no_session_since_a_restore() {
    let cluster = ProviderTestCluster::with_down_worker().await;
    let mut node = cluster.node();
    node.set_status(NodeStatus::Suspect);
    node.session.get_or_insert_default().member_id = 1;
    let mut state = cluster.manager.replica.state();
    assert!(!crate::ca::takeover::is_away(&state, &node));
    let mut restored = state.cluster().cloned().expect("initialized");
    restored.epoch += 1;
    crate::testing::commit(&mut state, vec![replace(restored)]);
    assert!(crate::ca::takeover::is_away(&state, &node));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machine_of_release_0_1_is_not_restarted_for_a_token_that_it_would_ignore() {
    let cluster = ProviderTestCluster::with_down_worker().await;
    cluster
        .edit_node(|node| node.description.get_or_insert_default().feature_version = 1)
        .await;
    assert_eq!(cluster.rejoin().await, Err(Some(Code::Unsupported)));
    assert_eq!(cluster.orders_while_running().await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_to_rejoin_ends_when_its_administrator_loses_the_role() {
    let cluster = ProviderTestCluster::with_down_worker().await;
    cluster.rejoin().await.expect("it is down");
    let state = cluster.manager.replica.state();
    let mut request = state.by_id::<JoinToken>(&INSTANCE).cloned().expect("stored");
    request.issued_by = vec![
        state
            .named::<User>("other")
            .expect("not an administrator")
            .id
            .clone(),
    ];
    cluster.manager.commit(vec![replace(request)]).await;
    assert_eq!(cluster.orders_while_running().await, []);
    assert_eq!(claim(&cluster.cloud).await, Err(Some(Code::Conflict)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_instance_token_of_a_rejoin_is_marked() {
    let is_marked = |token: &str| {
        let token: JoinTokenText = token.parse().expect("a join token");
        token.hints().is_some_and(|hints| hints.is_for_named_worker)
    };
    let fresh = ProviderTestCluster::start().await;
    assert!(!is_marked(&claim(&fresh.cloud).await.expect("pending")));
    let cluster = ProviderTestCluster::with_down_worker().await;
    cluster.rejoin().await.expect("it is down");
    assert!(is_marked(&claim(&cluster.cloud).await.expect("requested")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_of_a_suspended_group_enters_a_new_epoch_only_after_its_provider() {
    let cluster = ProviderTestCluster::with_down_worker().await;
    let node = cluster.node();
    let waits = |epoch| {
        let state = cluster.manager.replica.state();
        awaited_provider(&state, epoch, &node.id).is_some()
    };
    assert!(!waits(2));
    cluster.edit_group(|group| group.suspended = true).await;
    cluster.sync(&cluster.other, Vec::new()).await;
    assert_eq!([1, 2].map(waits), [false, true]);
    let without_listing = SyncMachinesRequest {
        listing_error: "the cloud's API is down".into(),
        ..Default::default()
    };
    let mut provider = cluster.cloud.clone();
    let status = provider
        .get_cluster_status(wire::GetClusterStatusRequest {})
        .await;
    assert_eq!(status.expect("allowed").get_ref().epoch, 1);
    provider.sync_machines(without_listing).await.expect("allowed");
    assert!(!waits(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_has_joined_in_the_new_epoch_does_not_wait_for_its_provider() {
    let cluster = ProviderTestCluster::start().await;
    cluster.edit_group(|group| group.suspended = true).await;
    let node = Node {
        id: vec![9; 16],
        name: NAME.into(),
        role: wire::Role::Worker.into(),
        ..Default::default()
    };
    let instance = Instance {
        node_id: node.id.clone(),
        ..cluster.instance()
    };
    let join = wire::Transaction {
        feature_version: bulkhead_raft::state::FEATURE_VERSION,
        at: cluster.manager.now_ms(),
        changes: vec![create(node), replace(instance)],
        ..Default::default()
    };
    let mut state = cluster.manager.replica.state();
    apply(&mut state, first_index(2), &join).expect("valid");
    assert_eq!(awaited_provider(&state, 2, &[9; 16]), None);
    assert_eq!(awaited_provider(&state, 3, &[9; 16]), Some("cloud"));
}
