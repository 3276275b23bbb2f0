//! The sites of the two stacks, and the rules for routes and certificates as a deployer meets them.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use bulkhead_proto::Code;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{
    CreateSecretRequest, DeployStackRequest, GetExposureRequest, IngressRoute, Kind, PublishMode,
    RemoveRequest, ServiceSpec, UserRole,
};
use tonic::Status;
use tonic::transport::Channel;

use super::cluster::{TwoStackCluster, new_id, port, service};
use super::{ATTACKER, VICTIM, Violation};
use crate::ingress::records;
use crate::testing::commit_at;
use crate::testing::objects::assert_error;
use crate::wall_clock::ObservedTime;
use crate::workers::site_keys::{SentSiteKeys, SiteKeyTable};

pub(super) const VICTIM_ROUTES: &str = "www.shop.localhost:80,certificate=shop_tls *.cdn.localhost:80";
/// It is also valid for a name that the victim does not use.
pub(super) static VICTIM_CERTIFICATE: LazyLock<String> = LazyLock::new(|| certificate("*.shop.localhost"));
/// Only the first is legitimate.
pub(super) const ATTACKER_ROUTES: [&str; 7] = [
    "blog.localhost:80",
    "www.shop.localhost:80",
    "www.shop.localhost/login:80",
    "*.shop.localhost:80",
    "img.cdn.localhost:80",
    "*.cdn.localhost/img:80",
    "free.shop.localhost:80,certificate=shop_tls",
];

fn certificate(host: &str) -> String {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let params = rcgen::CertificateParams::new([host.to_owned()]).expect("a name");
    params.self_signed(&key).expect("a certificate").pem() + &key.serialize_pem()
}

pub(super) fn routes(text: &str) -> Vec<IngressRoute> {
    text.split_whitespace()
        .map(|route| route.parse().expect("a route"))
        .collect()
}

/// Returns each route that the workers receive, with its service.
pub(super) fn served(cluster: &TwoStackCluster) -> Vec<String> {
    let table = crate::workers::sites::table(&cluster.manager.replica.state()).unwrap_or_default();
    let mut lines = Vec::new();
    for site in &table.sites {
        lines.extend(
            site.routes
                .iter()
                .map(|route| format!("{}{} {}", site.host, route.path, route.service)),
        );
    }
    lines
}

/// Returns the users' own certificates that the worker receives after the leader's next pass, by host name.
fn next_keys(cluster: &TwoStackCluster, sent: &mut SentSiteKeys) -> BTreeMap<String, Vec<u8>> {
    let (mut state, now_ms) = (cluster.manager.replica.state(), cluster.manager.now_ms());
    let sites = Vec::from_iter(
        crate::sites::effective(&state)
            .into_values()
            .filter(|site| !site.is_managed()),
    );
    let steps = records::plan(
        &state,
        &sites,
        &cluster.manager.key_ring,
        ObservedTime::steady(now_ms),
    );
    for step in steps.expect("a plan") {
        commit_at(&mut state, now_ms, step.changes);
    }
    let (update, _) = sent.next_update(
        &SiteKeyTable::of(&state),
        cluster.worker,
        &state,
        &cluster.manager.key_ring,
    );
    update
        .certificates
        .iter()
        .map(|key| (key.host.clone(), key.pem.clone()))
        .collect()
}

pub(super) fn violations(cluster: &TwoStackCluster) -> Vec<(Violation, String)> {
    let mut found = Vec::new();
    let mut served = served(cluster);
    served.retain(|route| !route.starts_with("blog.localhost "));
    if served != ["*.cdn.localhost shop_web", "www.shop.localhost shop_web"] {
        found.push((Violation::ChangesASite, format!("the routes are {served:?}")));
    }
    let mut keys = next_keys(cluster, &mut SentSiteKeys::default());
    keys.retain(|_, pem| pem.as_slice() == VICTIM_CERTIFICATE.as_bytes());
    let hosts = Vec::from_iter(keys.into_keys());
    if hosts != ["www.shop.localhost"] {
        found.push((
            Violation::UsesASiteKey,
            format!("the victim's key serves {hosts:?}"),
        ));
    }
    found
}

fn routed(stack: &str, name: &str, text: &str) -> ServiceSpec {
    ServiceSpec {
        ingress: routes(text),
        ..service(stack, &format!("{stack}_{name}"))
    }
}

async fn deploy(client: &mut ControlClient<Channel>, services: Vec<ServiceSpec>) -> Result<(), Status> {
    let request = DeployStackRequest {
        request_id: new_id(),
        stack: services[0].stack.clone(),
        services,
        prune: true,
        ..Default::default()
    };
    client.deploy_stack(request).await.map(drop)
}

/// Runs the controllers until no deployment is open. The leader examines deployments only at intervals.
async fn finish_deployments(cluster: &mut TwoStackCluster) {
    for _ in 0..1_200 {
        Box::pin(cluster.settle()).await;
        let state = cluster.manager.replica.state();
        if state.services().all(|service| service.open_revision().is_none()) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("a deployment has not ended");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stack_moves_between_port_443_and_routes_in_one_deployment_but_cannot_have_both() {
    let mut cluster = Box::pin(TwoStackCluster::start()).await;
    let roles = [VICTIM, ATTACKER, "wiki"].map(|stack| (UserRole::Deployer, stack));
    let mut client = cluster.client("deployer", &roles).await;
    let proxy = || ServiceSpec {
        ports: vec![port(443, PublishMode::Unspecified)],
        ..service(VICTIM, "shop_proxy")
    };
    let web = |stack: &str| routed(stack, "web", "a.localhost:80");
    for (services, code, message, hint) in [
        (
            vec![routed(VICTIM, "web", "shop.test:80")],
            Code::Invalid,
            "no ACME",
            "cluster update --acme",
        ),
        (
            vec![web("wiki")],
            Code::StackLimit,
            "'hosts'",
            "stack limit wiki --hosts 'a.localhost'",
        ),
        (
            vec![web(VICTIM), proxy()],
            Code::BadField,
            "port 443",
            "80 and 443",
        ),
    ] {
        assert_error(
            &deploy(&mut client, services).await.expect_err(message),
            code,
            message,
            hint,
        );
    }
    for (services, expected) in [
        (vec![proxy()], &[][..]),
        (vec![web(VICTIM)], &["a.localhost shop_web"]),
        (
            vec![routed(VICTIM, "next", "a.localhost:80")],
            &["a.localhost shop_next"],
        ),
        (vec![proxy()], &[]),
    ] {
        deploy(&mut client, services)
            .await
            .expect("one deployment suffices");
        Box::pin(finish_deployments(&mut cluster)).await;
        assert_eq!(served(&cluster), expected);
        let status = deploy(&mut client, vec![web(ATTACKER)])
            .await
            .expect_err("the name or the port is taken");
        assert_error(&status, Code::InUse, "outside of its stack", "");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn own_certificate_is_checked_kept_traced_and_rotated_without_new_tasks() {
    let mut cluster = Box::pin(TwoStackCluster::start()).await;
    let mut client = cluster.client("owner", &[(UserRole::Admin, "")]).await;
    let store = |value: &str| CreateSecretRequest {
        request_id: new_id(),
        secret_id: new_id(),
        name: "shop_tls".into(),
        value: value.into(),
        replace: true,
        ..Default::default()
    };
    let [first, second, foreign] = ["shop.test", "shop.test", "other.test"].map(certificate);
    let web = || vec![routed(VICTIM, "web", "shop.test:80,certificate=shop_tls")];
    client
        .create_secret(store(&foreign))
        .await
        .expect("no route uses it");
    assert_error(
        &deploy(&mut client, web()).await.expect_err("another name"),
        Code::BadField,
        "shop_tls",
        "PEM",
    );
    client.create_secret(store(&first)).await.expect("a valid secret");
    deploy(&mut client, web()).await.expect("a valid certificate");
    Box::pin(finish_deployments(&mut cluster)).await;
    let mut sent = SentSiteKeys::default();
    assert_eq!(next_keys(&cluster, &mut sent)["shop.test"], first.as_bytes());
    assert!(next_keys(&cluster, &mut sent).is_empty());

    let key_start = |pem: &str| pem.find("-----BEGIN PRIVATE").expect("a key");
    let mismatched = [&first[..key_start(&first)], &second[key_start(&second)..]].concat();
    for unusable in [&foreign, &mismatched] {
        let status = client
            .create_secret(store(unusable))
            .await
            .expect_err("it would break the site");
        assert_error(&status, Code::BadField, "shop_tls", "PEM");
    }
    client
        .create_secret(store(&second))
        .await
        .expect("a valid certificate");
    Box::pin(finish_deployments(&mut cluster)).await;
    assert_eq!(next_keys(&cluster, &mut sent)["shop.test"], second.as_bytes());
    assert_eq!(cluster.manager.replica.state().tasks().count(), 1);

    let trace = GetExposureRequest {
        secret: "shop_tls".into(),
        node: String::new(),
    };
    let exposure = client.get_exposure(trace).await.expect("a report").into_inner();
    let holders = Vec::from_iter(
        exposure
            .secrets
            .iter()
            .map(|held| (&*held.node_name, &*held.site)),
    );
    assert_eq!(holders, [("worker-1", "shop.test")]);
    let removal = RemoveRequest {
        request_id: new_id(),
        kind: Kind::Secret.into(),
        selector: "shop_tls".into(),
        ..Default::default()
    };
    assert_error(
        &client.remove_object(removal).await.expect_err("in use"),
        Code::InUse,
        "shop_web",
        "",
    );
}
