//! Tests of the jobs, with a real manager.

use bulkhead_platform::sync::lock;
use tokio_util::task::AbortOnDropHandle;

use super::authority::{FakeAuthority, sign};
use super::*;
use crate::ingress::acme::account::Registration;
use crate::ingress::controller::CertificateLeader;
use crate::testing::{TestManager, wait_until};

struct OrderingCluster {
    manager: TestManager,
    authority: Arc<FakeAuthority>,
}

impl OrderingCluster {
    async fn start(hosts: &[impl ToString]) -> Self {
        let (manager, authority) = (TestManager::start().await, Arc::new(FakeAuthority::default()));
        let registered = Registration::obtain(&manager.context, authority.clone(), &test_authority()).await;
        let mut cluster = manager.replica.state().cluster().expect("a cluster").clone();
        registered
            .expect("an account")
            .select(&mut cluster, &manager.key_ring)
            .expect("encrypted");
        manager
            .commit(vec![replace(cluster), routed_service(1, "shop", hosts)])
            .await;
        let state = manager.replica.state();
        let steps = records::plan(
            &state,
            &all_sites(&state),
            &manager.key_ring,
            manager.observed_time(),
        )
        .expect("a plan");
        manager
            .commit(steps.into_iter().flat_map(|step| step.changes).collect())
            .await;
        Self { manager, authority }
    }

    fn record(&self, host: &str) -> HostCertificate {
        record(&self.manager.replica.state(), "shop", host)
            .expect("a record")
            .clone()
    }

    /// Runs the job that is due for `host`, as a leader that knows only the replicated state.
    async fn run_due(&self, host: &str) -> Option<JobKind> {
        let state = self.manager.replica.state();
        let kind = schedule::due_for_route(&self.record(host), account(&state)?, self.manager.now_ms())?;
        let leader = CertificateLeader {
            context: self.manager.context.clone(),
            network: self.authority.clone(),
            term: self.manager.leading().expect("the leader"),
        };
        acme::run_job(
            leader,
            Job {
                kind,
                stack: "shop".into(),
                host: host.into(),
            },
        )
        .await
        .expect("stored");
        Some(kind)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_is_issued_once_whichever_response_its_leader_misses() {
    let hosts = Vec::from_iter((0..20).map(|n| format!("{n}.{HOST}")));
    let cluster = OrderingCluster::start(&hosts).await;
    for (requests, host) in hosts.iter().enumerate() {
        lock(&cluster.authority.state).stalls_after = Some(requests);
        tokio::select! {
            () = cluster.authority.stalled.notified() => {}
            _ = cluster.run_due(host) => return assert!(requests >= 8, "an order has only {requests} requests"),
        }
        cluster.run_due(host).await;
        let pem = certificate_pem(
            &cluster.manager.replica.state(),
            &cluster.manager.key_ring,
            "shop",
            host,
        );
        x509::check_supplied(&pem.expect("issued"), host).expect("the key matches");
        assert_eq!(lock(&cluster.authority.state).issued.len(), requests + 1);
    }
    panic!("an order has more requests than this test has names");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suggested_window_causes_a_renewal_that_names_its_predecessor() {
    let cluster = OrderingCluster::start(&[HOST]).await;
    assert_eq!(cluster.run_due(HOST).await, Some(JobKind::FirstOrder));
    for (year, expected) in [(2001, Some(JobKind::Renew)), (3001, None)] {
        let window = format!(
            r#"{{"suggestedWindow": {{"start": "{year}-01-01T00:00:00Z", "end": "{year}-01-02T00:00:00Z"}}}}"#
        );
        lock(&cluster.authority.state).fault = Some(("ari", 200, "21600", window));
        assert_eq!(cluster.run_due(HOST).await, Some(JobKind::CheckRenewalInfo));
        assert_eq!(cluster.run_due(HOST).await, expected);
    }
    let orders = lock(&cluster.authority.state).orders.clone();
    assert_eq!(
        Vec::from_iter(orders.iter().map(|order| order["replaces"].is_string())),
        [false, true]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faulty_response_is_stored_with_its_retry_time_and_installs_nothing() {
    let problem = |name: &str| format!(r#"{{"type": "urn:ietf:params:acme:error:{name}"}}"#);
    let request =
        x509::signing_request("key.test", &x509::generate_key().expect("a key")).expect("a request");
    let foreign = sign(&request).expect("a certificate");
    // The host, the fault, the kind of the failure, the authority's delay, and whether the order is resumed.
    let cases = [
        (
            "limit.test",
            ("new", 429, "7200", problem("rateLimited")),
            FailureKind::RateLimited,
            2 * HOUR_MS,
            false,
        ),
        (
            "date.test",
            ("finalize", 503, "Fri, 31 Dec 2100 23:59:59 GMT", String::new()),
            FailureKind::Unavailable,
            7 * DAY_MS,
            true,
        ),
        (
            "overflow.test",
            ("order", 500, "18446744073709551615", problem("serverInternal")),
            FailureKind::Unavailable,
            7 * DAY_MS,
            true,
        ),
        (
            "nonce.test",
            (
                "directory",
                200,
                "",
                r#"{"newNonce": "a b", "newAccount": "", "newOrder": ""}"#.to_owned(),
            ),
            FailureKind::Unavailable,
            0,
            false,
        ),
        (
            "csr.test",
            ("finalize", 400, "", problem("badCSR")),
            FailureKind::Rejected,
            0,
            false,
        ),
        (
            "key.test",
            ("certificate", 200, "", foreign.clone()),
            FailureKind::Rejected,
            0,
            false,
        ),
        (
            "name.test",
            ("certificate", 200, "", foreign),
            FailureKind::Rejected,
            0,
            false,
        ),
        (
            "account.test",
            ("new", 400, "", problem("accountDoesNotExist")),
            FailureKind::Account,
            0,
            false,
        ),
    ];
    let cluster = OrderingCluster::start(&cases.each_ref().map(|case| case.0)).await;
    for (host, fault, kind, delay_ms, is_resumed) in cases {
        lock(&cluster.authority.state).fault = Some(fault);
        cluster.run_due(host).await;
        let record = cluster.record(host);
        let issuance = record.issuance.expect("progress");
        let failure = issuance.failure.expect(host);
        assert_eq!(
            (
                failure.kind(),
                failure.earliest_retry_at - failure.at,
                issuance.order.is_some(),
                record.current
            ),
            (kind, delay_ms, is_resumed, None),
            "{host}"
        );
        assert_eq!(
            schedule::due_account(&cluster.manager.replica.state(), failure.at).is_some(),
            kind == FailureKind::Account
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_name_does_not_delay_another() {
    let cluster = OrderingCluster::start(&["a-slow.example.com", HOST]).await;
    let controller = controller::run(
        cluster.manager.context.clone(),
        cluster.authority.clone(),
        cluster.manager.stop.clone(),
    );
    let _controller = AbortOnDropHandle::new(tokio::spawn(controller));
    wait_until(|| cluster.record(HOST).current.is_some()).await;
    assert_eq!(cluster.record("a-slow.example.com").current, None);
}
