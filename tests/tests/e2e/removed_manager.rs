//! A manager that was offline during another manager's removal and a root rotation accepts Raft messages only
//! from current members.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_identity::key_file::KeyFile;
use bulkhead_identity::tls::{self, ExpectedServerIdentity};
use bulkhead_identity::{Identity, PinnedKeys};
use bulkhead_proto::status_error::code;
use bulkhead_proto::wire::RaftMessage;
use bulkhead_proto::wire::raft_client::RaftClient;
use bulkhead_proto::{ClusterId, Code};
use bulkhead_tests::{TestCluster, eventually, has_root};

use crate::openssl::key_file_of;

#[test]
fn restarted_manager_rejects_a_peer_that_was_removed_while_it_was_offline() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(4, 0);
    let leader = cluster.leader();
    let others: Vec<String> = cluster
        .nodes()
        .into_iter()
        .filter(|node| *node != leader)
        .collect();
    let [removed, away, stays] = others.as_slice() else {
        panic!("{others:?}");
    };
    let (stolen, visited) = (key_file_of(&cluster, removed), key_file_of(&cluster, away));
    cluster.ok(&format!("dev kill {away}"));
    // The removal now needs the vote of the removed manager, although the leader may not have missed `away` yet.
    let socket = cluster.socket(&leader);
    eventually("the manager is removed", || {
        let gone = cluster.run(&format!(
            "node rm -y --force {removed} --socket {}",
            socket.display()
        ));
        (gone.code == 0).then_some(()).ok_or_else(|| gone.describe())
    });
    cluster.ok(&format!("dev kill {removed}"));

    let address = format!("{}:7443", cluster.address(away));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let outcomes = std::thread::scope(|scope| {
        // Probe continuously from before the restart until the manager is ready, without backoff.
        let visits = scope.spawn(|| {
            let mut outcomes = BTreeSet::new();
            while !outcomes.contains("its state") {
                outcomes.extend(runtime.block_on(send_raft_message(&address, &stolen, &visited)));
                if cluster.status(away)["state"] == "ready" {
                    outcomes.extend(runtime.block_on(send_raft_message(&address, &stolen, &visited)));
                    outcomes.insert("its state");
                }
            }
            outcomes
        });
        cluster.ok(&format!("dev start {away}"));
        cluster.until(away, "ready");
        visits.join().expect("a thread")
    });
    assert_eq!(
        outcomes,
        ["its state", "unknown"].into(),
        "the removed manager must always be denied"
    );
    // Control: the same message from a current member is processed.
    let control = runtime.block_on(send_raft_message(
        &address,
        &key_file_of(&cluster, stays),
        &visited,
    ));
    assert_eq!(control, Some("processed"));
}

/// Sends a Raft message to the manager at `address`, authenticated with `keys`. Returns whether the manager
/// processed the message, or `None` if the manager is not listening yet.
async fn send_raft_message(address: &str, keys: &KeyFile, to: &KeyFile) -> Option<&'static str> {
    let member = |keys: &KeyFile| keys.manager.as_ref().expect("a manager").clone();
    let identity = Identity::new(keys.credentials.clone()).expect("the key matches the certificate");
    let expected_peer = ExpectedServerIdentity::Manager(to.subject().node, PinnedKeys::from_fn(|_, _| true));
    let channel = tls::channel(&identity, address, expected_peer).expect("an address");
    let cluster_id: ClusterId = keys.subject().cluster;
    let message = RaftMessage {
        payload: b"no vote".as_slice().into(),
        cluster_id: cluster_id.to_wire(),
        epoch: member(to).epoch,
        from: member(keys).member.0,
        to: member(to).member.0,
        ..Default::default()
    };
    let mut client = RaftClient::new(channel);
    let response = tokio::time::timeout(Duration::from_secs(5), client.pre_vote(message));
    let status = response.await.ok()?.expect_err("the payload is not a valid vote");
    match (code(&status), status.code()) {
        (Some(Code::UnknownCaller), _) => Some("unknown"),
        (_, tonic::Code::InvalidArgument) => Some("processed"),
        _ => None, // not listening, or the handshake failed
    }
}
