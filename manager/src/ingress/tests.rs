//! Tests of the planners. [`orders`] tests the requests.

mod authority;
mod orders;

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{
    AcmeAuthority, CertificateFailureKind as FailureKind, Change, Cluster, GetExposureRequest, IngressRoute,
    Issuance, Node, PlacedOrder, Role, Secret, Service, Task,
};
use bulkhead_proto::{Code, NodeId};
use bulkhead_raft::state::{FEATURE_VERSION, create, delete, replace};
use proptest::prelude::*;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use super::acme::AcmeError;
use super::schedule::{Job, JobKind};
use super::*;
use crate::api::control::access::exposure::exposure as trace;
use crate::api::control::workloads::routes::check_changes;
use crate::controllers::key_ring_renewal;
use crate::controllers::orchestrator::{delete_unused_values, removal};
use crate::testing::{self, cluster_of, commit_at, objects, ring};
use crate::wall_clock::ObservedTime;
use crate::workers::site_keys::{SentSiteKeys, SiteKeyTable};

const START_MS: i64 = 20_000 * DAY_MS;
const DIRECTORY: &str = "https://acme.test/directory";
const HOST: &str = "shop.example.com";
const LOCAL_HOST: &str = "shop.localhost";

fn routed_service(id: u8, stack: &str, hosts: &[impl ToString]) -> Change {
    Step::Create(objects::service(id, &format!("{stack}_web{id}"), 0, |spec| {
        spec.stack = stack.to_owned();
        spec.ingress = hosts
            .iter()
            .map(|host| IngressRoute {
                host: host.to_string(),
                port: 80,
                ..Default::default()
            })
            .collect();
    }))
    .into()
}

fn test_authority() -> AcmeAuthority {
    AcmeAuthority {
        directory_url: DIRECTORY.into(),
        ca: Vec::new(),
    }
}

/// A cluster with an account, the manager 1, and the workers 4 and 5. The planner runs after each change.
struct PlannedCluster {
    state: State,
    ring: KeyRing,
    now_ms: i64,
}

impl PlannedCluster {
    fn new() -> Self {
        let ring = ring(1);
        let mut cluster = Cluster {
            feature_version: FEATURE_VERSION,
            ..cluster_of(&ring, [9; 16], START_MS)
        };
        cluster
            .ingress
            .get_or_insert_default()
            .accounts
            .push(AcmeAccount {
                authority: Some(test_authority()),
                ..Default::default()
            });
        let manager = Node {
            id: ring.node().to_wire(),
            name: "m1".into(),
            role: Role::Manager.into(),
            envelope_key: ring.public().to_vec(),
            ..Default::default()
        };
        let workers =
            [4, 5].map(|id| Step::Create(objects::node(id, &format!("w{id}"), Role::Worker)).into());
        Self {
            state: testing::state([create(cluster), create(manager)].into_iter().chain(workers)),
            ring,
            now_ms: START_MS,
        }
    }

    fn commit(&mut self, mut changes: Vec<Change>) {
        for _ in 0..10 {
            if !changes.is_empty() {
                commit_at(&mut self.state, self.now_ms, changes);
            }
            let steps = records::plan(
                &self.state,
                &all_sites(&self.state),
                &self.ring,
                ObservedTime::steady(self.now_ms),
            );
            changes = steps
                .expect("a plan")
                .into_iter()
                .flat_map(|step| step.changes)
                .collect();
            if changes.is_empty() {
                return;
            }
        }
        panic!("the planner does not converge");
    }

    fn wait(&mut self, duration_ms: i64) {
        self.now_ms += duration_ms;
        self.commit(Vec::new());
    }

    fn cluster(&self) -> Cluster {
        self.state.cluster().expect("a cluster").clone()
    }

    fn record(&self, host: &str) -> HostCertificate {
        record(&self.state, "shop", host).expect("a record").clone()
    }

    fn remove_service(&mut self) {
        self.commit(vec![delete(
            self.state.by_id::<Service>(&[1; 16]).expect("a service"),
        )]);
    }

    /// Runs a task on a worker, and then deletes every trace of it.
    fn visit(&mut self, node: u8) {
        let task = objects::task(7, 1, |task| {
            (task.node_id, task.spec_version) = (vec![node; 16], 1)
        });
        self.commit(vec![Step::Create(task).into()]);
        self.commit(vec![delete(self.state.by_id::<Task>(&[7; 16]).expect("a task"))]);
    }

    fn quarantine(&mut self, node: u8) {
        let id = NodeId::from_bytes([node; 16]);
        self.commit(removal::quarantine(
            &self.state,
            id,
            self.state.node(id).expect("a node"),
            self.now_ms,
        ));
    }

    /// Returns the change that completes an order with a certificate for 90 days.
    fn issue(&self, host: &str, key: u8) -> Change {
        let mut record = self.record(host);
        let issued = IssuedCertificate {
            key_id: vec![key],
            not_before: self.now_ms,
            not_after: self.now_ms + 90 * DAY_MS,
            issuer: DIRECTORY.into(),
            ..Default::default()
        };
        records::install(&mut record, issued, &[], &self.state, self.now_ms);
        replace(record)
    }

    fn jobs(&self, running: &[Job]) -> Vec<Job> {
        schedule::due_jobs(&self.state, &all_sites(&self.state), running, self.now_ms)
    }

    fn job_kinds(&self) -> Vec<JobKind> {
        self.jobs(&[]).iter().map(|job| job.kind).collect()
    }

    /// Returns the keys of the certificates that are revoked within a minute.
    fn revoked_keys(&self, host: &str) -> Vec<u8> {
        schedule::revocable(&self.record(host), self.now_ms + 60 * SECOND_MS)
            .map(|issued| issued.key_id[0])
            .collect()
    }

    fn rotate_key_ring(&mut self) {
        while let Some((step, _)) =
            key_ring_renewal::next_step(&self.ring, &self.state, self.now_ms).expect("a step")
        {
            self.commit(step.changes);
        }
        assert_eq!(
            Vec::from_iter(self.cluster().key_ring.iter().map(|entry| entry.epoch)),
            [2]
        );
    }
}

fn with_site(host: &str) -> PlannedCluster {
    let mut cluster = PlannedCluster::new();
    cluster.commit(vec![routed_service(1, "shop", &[host])]);
    cluster
}

/// Returns whether a client that trusts only the local CA of `cluster` accepts a certificate.
fn is_trusted(cluster: &Cluster, issued: &IssuedCertificate, host: &str) -> bool {
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(local_ca::of(cluster).expect("a CA").certificate.clone().into())
        .expect("a root");
    let verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), bulkhead_platform::tls::provider())
            .build()
            .expect("a verifier");
    let chain = Vec::from_iter(issued.chain.iter().cloned().map(CertificateDer::from));
    let now = UnixTime::since_unix_epoch(Duration::from_millis(START_MS.unsigned_abs()));
    verifier
        .verify_server_cert(
            &chain[0],
            &chain[1..],
            &ServerName::try_from(host).expect("a name"),
            &[],
            now,
        )
        .is_ok()
}

#[test]
fn local_ca_is_trusted_only_for_local_names() {
    let cluster = with_site(LOCAL_HOST).cluster();
    let ca = local_ca::of(&cluster).expect("a CA");
    for (host, expected) in [
        ("a.localhost", true),
        ("a.b.internal", true),
        (HOST, false),
        ("internal.example.com", false),
    ] {
        let issued = local_ca::issue(&ring(1), &cluster, ca, ("shop", host), START_MS).expect("signed");
        assert_eq!(is_trusted(&cluster, &issued, host), expected, "{host}");
    }
}

#[test]
fn former_manager_causes_new_keys_unless_a_restore_has_dropped_it_as_trusted() {
    for (restore_excludes_it, is_replaced) in [(None, true), (Some(true), true), (Some(false), false)] {
        let mut cluster = with_site(LOCAL_HOST);
        let (before, old) = (
            cluster.cluster(),
            cluster.record(LOCAL_HOST).current.expect("issued"),
        );
        let mut changed = before.clone();
        changed.key_ring = cluster
            .ring
            .with_envelopes_for(&before, ring(2).node(), &ring(2).public())
            .expect("envelopes");
        if let Some(excludes_it) = restore_excludes_it {
            exposure::note_restore(&mut changed, excludes_it);
        }
        cluster.commit(vec![replace(changed)]);
        cluster.rotate_key_ring();

        // A manager that has never had the old epoch can decrypt the key.
        let pem = certificate_pem(&cluster.state, &ring(1), "shop", LOCAL_HOST).expect("re-encrypted");
        assert_eq!(
            x509::check_supplied(&pem, LOCAL_HOST).expect("usable").key_id != old.key_id,
            is_replaced
        );
        assert_eq!(is_trusted(&cluster.cluster(), &old, LOCAL_HOST), !is_replaced);
        let new = cluster.record(LOCAL_HOST).current.expect("issued");
        assert!(is_trusted(&before, &new, LOCAL_HOST) && is_trusted(&cluster.cluster(), &new, LOCAL_HOST));
    }
}

#[test]
fn redeployed_route_keeps_its_key_and_another_stack_gets_its_own() {
    for (stack, is_same) in [("shop", true), ("bank", false)] {
        let mut cluster = with_site(LOCAL_HOST);
        let old = cluster.record(LOCAL_HOST).current.expect("issued");
        cluster.remove_service();
        cluster.commit(vec![routed_service(2, stack, &[LOCAL_HOST])]);
        assert_eq!(
            certificate(&cluster.state, stack, LOCAL_HOST)
                .expect("issued")
                .key_id
                == old.key_id,
            is_same
        );
    }
}

#[test]
fn redeployment_does_not_reset_the_retry_time() {
    let mut cluster = with_site(HOST);
    let mut record = cluster.record(HOST);
    retry::fail_order(
        record.issuance.get_or_insert_default(),
        &AcmeError::new(FailureKind::Validation, ""),
        Vec::new(),
        START_MS,
    );
    cluster.commit(vec![replace(record)]);
    cluster.remove_service();
    cluster.commit(vec![routed_service(2, "shop", &[HOST])]);
    assert_eq!(cluster.job_kinds(), []);
    cluster.wait(300 * SECOND_MS);
    assert_eq!(cluster.job_kinds(), [JobKind::FirstOrder]);
}

#[test]
fn certificate_is_renewed_after_two_thirds_of_its_lifetime_and_only_for_a_route() {
    let mut cluster = with_site(HOST);
    cluster.commit(vec![cluster.issue(HOST, 1)]);
    cluster.wait(60 * DAY_MS - 1);
    assert_eq!(cluster.job_kinds(), []);
    cluster.wait(1);
    assert_eq!(cluster.job_kinds(), [JobKind::Renew]);
    cluster.remove_service();
    assert_eq!(cluster.job_kinds(), []);
    cluster.wait(30 * DAY_MS);
    assert_eq!(record(&cluster.state, "shop", HOST), None);
}

#[test]
fn quarantine_revokes_exactly_the_keys_that_the_node_ever_had_and_replaces_the_current_one_first() {
    let mut cluster = with_site(HOST);
    for (key, node) in [(1, 4), (2, 5), (3, 4)] {
        cluster.commit(vec![cluster.issue(HOST, key)]);
        cluster.visit(node);
    }
    assert_eq!(
        (cluster.job_kinds(), cluster.revoked_keys(HOST)),
        (vec![], vec![])
    );
    cluster.quarantine(4);
    assert_eq!(
        (cluster.job_kinds(), cluster.revoked_keys(HOST)),
        (vec![JobKind::Renew], vec![1])
    );
    cluster.commit(vec![cluster.issue(HOST, 4)]);
    cluster.wait(2 * HOUR_MS);
    assert_eq!(
        (cluster.job_kinds(), cluster.revoked_keys(HOST)),
        (vec![JobKind::Revoke], vec![3, 1])
    );
}

#[test]
fn removed_node_exposes_the_key_of_a_removed_route_only_if_it_is_distrusted() {
    for is_forced in [false, true] {
        let mut cluster = with_site(HOST);
        cluster.commit(vec![cluster.issue(HOST, 1)]);
        cluster.visit(4);
        cluster.remove_service();
        let node = cluster.state.by_id::<Node>(&[4; 16]).expect("a node");
        let mark = exposure::distrust(&cluster.state, node).filter(|_| is_forced);
        cluster.commit(mark.into_iter().chain([delete(node)]).collect());
        assert_eq!(cluster.revoked_keys(HOST), Vec::from_iter(is_forced.then_some(1)));
    }
}

#[test]
fn stack_retains_a_bounded_number_of_certificates_and_revokes_the_rest() {
    let mut cluster = PlannedCluster::new();
    let hosts = Vec::from_iter((0..records::MAX_UNROUTED_PER_STACK + 3).map(|n| format!("{n}.{HOST}")));
    cluster.commit(vec![routed_service(1, "shop", &hosts)]);
    cluster.commit(hosts.iter().map(|host| cluster.issue(host, 1)).collect());
    cluster.remove_service();
    assert_eq!(
        hosts.iter().flat_map(|host| cluster.revoked_keys(host)).count(),
        3
    );
}

#[test]
fn failing_names_of_many_stacks_neither_exhaust_the_account_nor_starve_a_renewal() {
    let mut cluster = with_site(HOST);
    cluster.commit(vec![cluster.issue(HOST, 1)]);
    let flood = |cluster: &mut PlannedCluster, stacks: std::ops::Range<u8>| {
        let service = |id| {
            routed_service(
                id,
                &format!("s{id}"),
                &Vec::from_iter((0..10).map(|n| format!("{n}.s{id}.example.com"))),
            )
        };
        cluster.commit(stacks.map(service).collect());
        let mut placed = 0;
        while let jobs @ [_, ..] = cluster.jobs(&[]).as_slice() {
            placed += jobs.len();
            assert!(placed <= schedule::MAX_ORDERS);
            let place = |job: &Job| {
                let mut record = record(&cluster.state, &job.stack, &job.host)
                    .expect("a record")
                    .clone();
                record
                    .issuance
                    .get_or_insert_default()
                    .placed_orders
                    .push(PlacedOrder {
                        at: cluster.now_ms,
                        is_renewal: false,
                    });
                replace(record)
            };
            let changes = jobs.iter().map(place).collect();
            cluster.commit(changes);
        }
        placed
    };
    cluster.wait(60 * DAY_MS - 1);
    assert_eq!(flood(&mut cluster, 10..11), schedule::MAX_STACK_FIRST_ORDERS);
    let placed = flood(&mut cluster, 11..15) + flood(&mut cluster, 15..25);
    assert_eq!(
        schedule::MAX_STACK_FIRST_ORDERS + placed,
        schedule::MAX_FIRST_ORDERS
    );
    cluster.wait(1);
    assert_eq!(cluster.job_kinds(), [JobKind::Renew]);

    // Slow jobs do not take the renewal's place either.
    cluster.wait(3 * HOUR_MS);
    let mut slow = cluster.jobs(&[]);
    let renewal = slow.remove(0);
    slow.push(slow[0].clone());
    assert_eq!(cluster.jobs(&slow), [renewal]);
}

/// Returns a secret with a certificate for `host`, which `bank` shares with `shop`.
fn shared_certificate(cluster: &PlannedCluster, id: u8, host: &str) -> Secret {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let params = rcgen::CertificateParams::new([host.to_owned()]).expect("a name");
    let text = params.self_signed(&key).expect("a certificate").pem() + &key.serialize_pem();
    let sealed = cluster.ring.seal(
        &cluster.cluster(),
        ObjectKey::new(Kind::Secret, [id; 16]),
        text.as_bytes(),
    );
    Secret {
        id: vec![id; 16],
        name: "bank_tls".into(),
        stack: "bank".into(),
        shared_with: vec!["shop".into()],
        from_stack_file: true,
        value: Some(sealed.expect("sealed")),
        ..Default::default()
    }
}

fn with_borrowed_certificate() -> PlannedCluster {
    let mut cluster = PlannedCluster::new();
    cluster.commit(vec![create(shared_certificate(&cluster, 8, "*.example.com"))]);
    cluster.commit(vec![borrowing_service(1, HOST)]);
    cluster
}

fn borrowing_service(id: u8, host: &str) -> Change {
    Step::Create(objects::service(id, &format!("shop_web{id}"), 0, |spec| {
        spec.stack = "shop".into();
        spec.ingress = vec![IngressRoute {
            host: host.into(),
            port: 80,
            certificate: "bank_tls".into(),
            certificate_id: vec![8; 16],
            ..Default::default()
        }];
    }))
    .into()
}

#[test]
fn own_key_is_exposed_under_every_host_name() {
    let mut cluster = with_borrowed_certificate();
    cluster.commit(vec![borrowing_service(2, "before.example.com")]);
    cluster.visit(4);
    cluster.quarantine(4);
    cluster.wait(2 * HOUR_MS);
    cluster.commit(vec![borrowing_service(3, "after.example.com")]);
    for host in [HOST, "before.example.com", "after.example.com"] {
        assert_eq!(
            cluster.record(host).supplied.expect("read").exposed_at,
            START_MS,
            "{host}"
        );
    }
}

#[test]
fn certificate_is_valid_from_its_start_less_the_clock_skew_until_its_end() {
    let issued = IssuedCertificate {
        not_before: START_MS,
        not_after: START_MS + DAY_MS,
        ..Default::default()
    };
    let is_valid = |offset_ms: i64| x509::check_validity(&issued, START_MS + offset_ms).is_ok();
    assert_eq!(
        [-61 * SECOND_MS, -60 * SECOND_MS, DAY_MS - 1, DAY_MS].map(is_valid),
        [false, true, true, false]
    );
}

#[test]
fn only_a_key_holder_that_is_missing_since_a_restore_may_belong_to_the_original_cluster() {
    let mut cluster = with_site(HOST);
    cluster.commit(vec![cluster.issue(HOST, 1)]);
    cluster.visit(4);
    let restored = testing::state([
        create(Cluster {
            meta: None,
            epoch: 2,
            ..cluster.cluster()
        }),
        create(HostCertificate {
            meta: None,
            ..cluster.record(HOST)
        }),
    ]);
    let new_member = crate::recovery::new_epoch::first_index(2);
    for (id, member_id, quarantined_at, expected) in [
        (4, 1, 0, true),
        (5, 1, 0, false),
        (4, new_member, 0, false),
        (4, 1, START_MS, false),
    ] {
        let mut node = Node {
            id: vec![id; 16],
            quarantined_at,
            ..Default::default()
        };
        node.session.get_or_insert_default().member_id = member_id;
        assert_eq!(exposure::may_revoke_for_original(&restored, &node), expected);
        assert!(!exposure::may_revoke_for_original(&cluster.state, &node));
    }
}

#[test]
fn former_secret_is_delivered_tracked_and_kept_until_it_is_withdrawn_removed_or_replaced() {
    for end in ["withdrawn", "removed", "replaced"] {
        let mut cluster = with_borrowed_certificate();
        cluster.commit(vec![routed_service(2, "shop", &[HOST])]);
        cluster.remove_service();
        let task = objects::task(7, 2, |task| (task.node_id, task.spec_version) = (vec![5; 16], 1));
        cluster.commit(vec![Step::Create(task).into()]);
        let has_key = |state: &State| {
            SiteKeyTable::of(state)
                .hosts_of(NodeId::from_bytes([5; 16]))
                .contains(HOST)
        };
        assert!(has_key(&cluster.state));
        assert_eq!(cluster.record(HOST).holders[0].node_ids, [vec![5_u8; 16]]);
        assert!(delete_unused_values(&cluster.state).steps.is_empty());
        let request = GetExposureRequest {
            secret: "bank_tls".into(),
            node: String::new(),
        };
        assert_eq!(
            trace(&cluster.state, &request).expect("a report").secrets[0].node_name,
            "w5"
        );

        let secret = cluster.state.by_id::<Secret>(&[8; 16]).expect("a secret");
        let change = match end {
            "withdrawn" => replace(Secret {
                shared_with: Vec::new(),
                ..secret.clone()
            }),
            "removed" => delete(secret),
            _ => cluster.issue(HOST, 1),
        };
        cluster.commit(vec![change]);
        assert_eq!(has_key(&cluster.state), end == "replaced", "{end}");
        assert!(cluster.record(HOST).secret_id.is_empty(), "{end}");
    }
}

#[test]
fn rotation_that_a_borrower_blocks_suggests_withdrawing_the_share() {
    let cluster = with_borrowed_certificate();
    let mut old = cluster.state.by_id::<Secret>(&[8; 16]).expect("a secret").clone();
    old.successor = vec![9; 16];
    let changes = [
        replace(old),
        create(shared_certificate(&cluster, 9, "bank.example.com")),
    ];
    let checked = check_changes(
        &cluster.state,
        &UserAccess::default(),
        &changes,
        &cluster.ring,
        START_MS,
    );
    objects::assert_error(
        &checked.expect_err("it lacks the borrower's name"),
        Code::BadField,
        HOST,
        "stack share secret bank_tls --withdraw shop --force",
    );
}

/// A task comes and goes twice, and the leader's pass follows any subset of these four changes.
#[test]
fn quarantine_exposes_exactly_the_delivered_keys_whenever_the_leader_passes() {
    let node = NodeId::from_bytes([4; 16]);
    for (host, passes) in (0..16).flat_map(|passes| [(HOST, passes), (LOCAL_HOST, passes)]) {
        let mut cluster = if host == HOST {
            with_borrowed_certificate()
        } else {
            with_site(host)
        };
        let before = cluster.record(host);
        let (mut table, mut sent, mut was_delivered) =
            (SiteKeyTable::default(), SentSiteKeys::default(), false);
        // Like a session, this looks only when the table says that the node's keys have changed.
        let mut deliver = |cluster: &PlannedCluster| {
            let old = std::mem::replace(&mut table, SiteKeyTable::of(&cluster.state));
            if table.nodes_beyond(&old).contains(&node) {
                let (update, _) = sent.next_update(&table, node, &cluster.state, &cluster.ring);
                was_delivered |= !update.certificates.is_empty();
            }
        };
        for step in 0..4 {
            let task = objects::task(7, 1, |task| {
                (task.node_id, task.spec_version) = (node.to_wire(), 1)
            });
            let existing = cluster.state.by_id::<Task>(&[7; 16]);
            let change = existing.map_or_else(|| Step::Create(task).into(), delete);
            commit_at(&mut cluster.state, START_MS, vec![change]);
            deliver(&cluster);
            if passes & (1 << step) != 0 {
                cluster.wait(0);
                deliver(&cluster);
            }
        }
        cluster.quarantine(4);
        let after = cluster.record(host);
        let is_exposed =
            after.current != before.current || after.supplied.is_some_and(|own| own.exposed_at != 0);
        let has_seen_task = passes & 0b0101 != 0;
        assert_eq!(
            (was_delivered, is_exposed),
            (has_seen_task, has_seen_task),
            "{host} {passes:04b}"
        );
    }
}

proptest! {
    #[test]
    fn no_sequence_of_retries_exceeds_the_limit_on_failed_validations(attempts in prop::collection::vec((any::<bool>(), 0..600_u64), 1..60)) {
        let (mut issuance, mut now_ms, mut validations) = (Issuance::default(), START_MS, Vec::new());
        for (is_validation, retry_after) in attempts {
            let kind = if is_validation { FailureKind::Validation } else { FailureKind::Unavailable };
            let error = AcmeError { retry_after: Duration::from_secs(retry_after), ..AcmeError::new(kind, "") };
            retry::fail_order(&mut issuance, &error, Vec::new(), now_ms);
            validations.extend(is_validation.then_some(now_ms));
            let failure = issuance.failure.as_mut().expect("a failure");
            if let Err(at) = retry::expedite(failure, now_ms) {
                prop_assert_eq!(retry::expedite(failure, at), Ok(()));
            }
            prop_assert!(failure.retry_at >= now_ms + retry_after.cast_signed() * SECOND_MS);
            now_ms = failure.retry_at;
        }
        for times in validations.windows(retry::MAX_FAILED_VALIDATIONS_PER_HOUR + 1) {
            prop_assert!(times[times.len() - 1] - times[0] >= HOUR_MS);
        }
    }
}
