//! Unauthenticated clients cannot exhaust a manager's connection capacity for others.

use bulkhead_identity::{TrustBundle, tls};
use bulkhead_proto::wire::GetRootRequest;
use bulkhead_proto::wire::enrollment_client::EnrollmentClient;
use bulkhead_tests::{TestCluster, has_root};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::openssl::key_file;

/// The number of unauthenticated connections, which exceeds the default open file limit on most systems.
const ANONYMOUS_CLIENTS: usize = 1_200;

#[test]
fn requests_and_logins_succeed_during_connection_flood() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 0);
    let address = format!("{}:7443", cluster.address("manager-1"));
    let keys = key_file(&cluster, &cluster.data("manager-1").join("keys"));
    let most = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit").1;
    setrlimit(Resource::RLIMIT_NOFILE, most, most).expect("the limit can be raised to the hard limit");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let connections = runtime.block_on(open_anonymous_connections(&address, &keys.credentials.bundle));

    cluster.ok("node ls");
    cluster.add_user("eve", "--role viewer");
    drop(connections);
}

/// Opens connections without a client certificate, sends one request on each, and keeps them open.
async fn open_anonymous_connections(address: &str, bundle: &TrustBundle) -> Vec<Channel> {
    let mut held = Vec::new();
    // Keep each batch below the limit on concurrent handshakes.
    for _ in 0..ANONYMOUS_CLIENTS / 50 {
        let mut requests = JoinSet::new();
        for _ in 0..50 {
            let channel = tls::bundle_channel(bundle, address, tls::ExpectedServerIdentity::AnyManager)
                .expect("an address");
            requests.spawn(async move {
                let response = EnrollmentClient::new(channel.clone())
                    .get_root(GetRootRequest {})
                    .await;
                response.is_ok().then_some(channel)
            });
        }
        held.extend(requests.join_all().await.into_iter().flatten());
    }
    held
}
