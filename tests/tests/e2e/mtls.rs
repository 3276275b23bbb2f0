//! All network traffic is TLS 1.3, as verified by OpenSSL, and each key can reach only the RPCs of its role.

use std::path::Path;
use std::process::Command;

use bulkhead_identity::tls::{self, ExpectedServerIdentity};
use bulkhead_identity::{Credentials, Identity};
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::peer_client::PeerClient;
use bulkhead_proto::wire::raft_client::RaftClient;
use bulkhead_proto::wire::{
    CreateSecretRequest, GetClusterStatusRequest, Kind, ListRequest, RaftMessage, ReadIndexRequest,
    RenewRequest,
};
use bulkhead_tests::{CommandOutput, TestCluster, has_root, has_tool};
use tonic::transport::Channel;

use crate::openssl::{key_file, pem, x509};

#[test]
fn traffic_is_tls_1_3_and_rpcs_are_limited_by_role() {
    if !has_root() || !has_tool("openssl") {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    rpcs_are_limited_by_role(&cluster);
    openssl_sees_tls_1_3_and_certificate_profile(&cluster);
}

fn manager_address(cluster: &TestCluster) -> String {
    format!("{}:7443", cluster.address("manager-1"))
}

fn openssl_sees_tls_1_3_and_certificate_profile(cluster: &TestCluster) {
    let worker = key_file(cluster, &cluster.data("worker-1").join("worker/node.key"));
    let manager = key_file(cluster, &cluster.data("manager-1").join("keys"));
    let roots = worker.credentials.bundle.ders();
    let root = pem(cluster, "root.pem", "CERTIFICATE", &roots[0]);
    let certificate = pem(
        cluster,
        "worker.pem",
        "CERTIFICATE",
        worker.credentials.certificate.der(),
    );
    let key = pem(
        cluster,
        "worker-key.pem",
        "PRIVATE KEY",
        worker.credentials.key.pkcs8(),
    );
    let (address, cluster_id) = (manager_address(cluster), manager.subject().cluster);

    let client = |arguments: &[&str]| {
        let mut command = Command::new("openssl");
        command
            .args(["s_client", "-connect", &address, "-alpn", "h2"])
            .args(["-CAfile", &root, "-verify_return_error"])
            .args(["-verify_hostname", &format!("manager.{cluster_id}")])
            .args(arguments);
        CommandOutput::run(&mut command, b"Q\n")
    };
    // With and without a client certificate: the listener requests one but does not require it.
    for arguments in [&["-cert", &certificate, "-key", &key][..], &[][..]] {
        client(arguments)
            .assert_contains("New, TLSv1.3")
            .assert_contains("Verify return code: 0 (ok)")
            .assert_contains("ALPN protocol: h2");
    }
    for version in ["-tls1_2", "-tls1_1"] {
        let old = client(&[version]);
        assert_ne!(old.code, 0, "{}", old.describe());
        assert!(!old.out.contains("BEGIN CERTIFICATE"), "{}", old.describe());
    }
    let other_name = ["-verify_hostname", "manager.example"];
    let other_name = client(&other_name);
    assert_ne!(other_name.code, 0, "{}", other_name.describe());

    let leaf = pem(
        cluster,
        "manager.pem",
        "CERTIFICATE",
        manager.credentials.certificate.der(),
    );
    x509(&leaf)
        .assert_contains(&format!(
            "O = {cluster_id}, OU = manager, CN = {}",
            manager.subject().node
        ))
        .assert_contains(&format!(
            "URI:spiffe://{cluster_id}/node/{}",
            manager.subject().node
        ))
        .assert_contains(&format!("DNS:manager.{cluster_id}"))
        .assert_contains("TLS Web Server Authentication")
        .assert_contains("TLS Web Client Authentication")
        .assert_contains("NIST CURVE: P-256")
        .assert_contains("CA:FALSE");
    let seen = x509(&certificate)
        .assert_contains(&format!(
            "O = {cluster_id}, OU = worker, CN = {}",
            worker.subject().node
        ))
        .assert_contains(&format!(
            "URI:spiffe://{cluster_id}/node/{}",
            worker.subject().node
        ))
        .assert_contains("TLS Web Client Authentication");
    assert!(
        !seen.out.contains("Server Authentication") && !seen.out.contains("DNS:"),
        "{}",
        seen.out
    );
    x509(&root)
        .assert_contains("CA:TRUE, pathlen:4")
        .assert_contains("Certificate Sign");
    let verify = ["verify", "-CAfile", &root, "-purpose", "sslserver", &leaf];
    CommandOutput::run(Command::new("openssl").args(verify), b"")
        .assert_contains("OK")
        .success();
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MtlsRequestOutcome {
    Served,
    Denied,
}

fn rpcs_are_limited_by_role(cluster: &TestCluster) {
    use MtlsRequestOutcome::{Denied, Served};
    let of = |path: &Path| key_file(cluster, path).credentials;
    let worker = of(&cluster.data("worker-1").join("worker/node.key"));
    let manager = of(&cluster.data("manager-1").join("keys"));
    let admin = of(&cluster.directory().join("config/bulkhead/contexts/dev/key"));
    let address = manager_address(cluster);
    let as_node = |credentials: &std::sync::Arc<Credentials>| {
        let identity = Identity::new(credentials.clone()).expect("the key matches the certificate");
        tls::channel(&identity, &address, ExpectedServerIdentity::AnyManager).expect("an address")
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let cases = [
            // Control, secrets, Raft, peers, renewal
            (
                "anonymous",
                tls::bundle_channel(&worker.bundle, &address, tls::ExpectedServerIdentity::AnyManager)
                    .expect("an address"),
                [Denied; 5],
            ),
            (
                "worker",
                as_node(&worker),
                [Denied, Denied, Denied, Denied, Served],
            ),
            ("admin", as_node(&admin), [Served, Served, Denied, Denied, Denied]),
            (
                "manager",
                as_node(&manager),
                [Denied, Denied, Served, Served, Served],
            ),
        ];
        for (who, channel, want) in cases {
            let got = [
                status(channel.clone()).await,
                secret(channel.clone()).await,
                raft(channel.clone()).await,
                peer(channel.clone()).await,
                dispatcher(channel).await,
            ];
            assert_eq!(got, want, "{who}");
        }
    });
}

/// Classifies a response by whether the manager allowed the call. Any error other than an authentication or
/// authorization failure counts as allowed.
fn outcome<T>(response: Result<tonic::Response<T>, tonic::Status>) -> MtlsRequestOutcome {
    match response {
        Ok(_) => MtlsRequestOutcome::Served,
        Err(status) => match status.code() {
            tonic::Code::PermissionDenied | tonic::Code::Unauthenticated => MtlsRequestOutcome::Denied,
            tonic::Code::InvalidArgument | tonic::Code::FailedPrecondition => MtlsRequestOutcome::Served,
            other => panic!("{other:?}: {status:?}"),
        },
    }
}

async fn status(channel: Channel) -> MtlsRequestOutcome {
    let mut client = ControlClient::new(channel);
    let status = outcome(client.get_cluster_status(GetClusterStatusRequest {}).await);
    let listed = outcome(client.list_objects(ListRequest::of(Kind::Secret)).await);
    assert_eq!(status, listed);
    status
}

async fn secret(channel: Channel) -> MtlsRequestOutcome {
    let request = CreateSecretRequest::default();
    outcome(ControlClient::new(channel).create_secret(request).await)
}

async fn raft(channel: Channel) -> MtlsRequestOutcome {
    let mut client = RaftClient::new(channel);
    outcome(client.vote(RaftMessage::default()).await)
}

async fn peer(channel: Channel) -> MtlsRequestOutcome {
    let mut client = PeerClient::new(channel);
    outcome(client.read_index(ReadIndexRequest::default()).await)
}

async fn dispatcher(channel: Channel) -> MtlsRequestOutcome {
    let mut client = DispatcherClient::new(channel);
    outcome(client.renew(RenewRequest::default()).await)
}
