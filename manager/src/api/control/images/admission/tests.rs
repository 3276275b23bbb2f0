use bulkhead_proto::ServiceId;
use bulkhead_proto::status_error;
use bulkhead_proto::wire::CreateServiceRequest;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_raft::state::{create, replace};
use bulkhead_trust::{Ed25519Signer, PublisherRule, RoleSigners, Signer as _, path};

use super::*;
use crate::api::control::testing::assert_error;
use crate::controllers::orchestrator::revision;
use crate::testing::{InitialCluster, TestManager, commit, cosigned};

const START: i64 = 1_700_000_000_000;
const YEAR: i64 = 365 * 86_400_000;
const NAME: &str = "registry.example/acme/web:1";

fn image(id: u8, name: &str) -> Image {
    Image {
        id: vec![id; 16],
        name: name.into(),
        manifest_digest: vec![id; 32],
        ..Image::default()
    }
}

fn publisher() -> Ed25519Signer {
    Ed25519Signer::from_seed(&[7; 32])
}

/// A test cluster with one service, `web`. The managers hold all TUF keys, so that a test can edit the
/// metadata of any role.
struct AdmissionTestCluster {
    state: State,
    ring: KeyRing,
    now_ms: i64,
}

impl AdmissionTestCluster {
    fn new() -> Self {
        let InitialCluster { state, ring, .. } = InitialCluster::new(START);
        Self {
            state,
            ring,
            now_ms: START,
        }
    }

    fn edit(&mut self, edit: impl FnOnce(&mut RepositoryEditor<'_>, &RoleSigners) -> Result<(), TrustError>) {
        let keys = ManagerSigningKeys::open(&self.state, &self.ring).expect("the managers' key");
        let managers = RoleSigners::any_of([keys.newest().public_key().clone()]);
        let mut repository = trust::open(&self.state).expect("valid").expect("a repository");
        let step = keys.sign_edit(&self.state, &mut repository, self.now_ms, |editor| {
            edit(editor, &managers)
        });
        commit(&mut self.state, step.expect("signed").changes);
    }

    /// Sets a trust policy that requires signed images, with a trusted publisher for
    /// `registry.example/acme/*`.
    fn require_signatures(&mut self, revoked: &[u8]) {
        let repositories = "registry.example/acme/*";
        let policy = TrustPolicy {
            level: TrustLevel::Images,
            publishers: vec![PublisherRule {
                repositories: repositories.into(),
                key: publisher().public_key().clone(),
            }],
            revoked: revoked
                .iter()
                .map(|id| Digest::from_bytes([*id; 32]).to_string())
                .collect(),
            ..TrustPolicy::default()
        };
        self.edit(|editor, managers| {
            editor.set_policy(&policy)?;
            editor.delegate(
                role::PUBLISHERS,
                managers,
                path::repository_patterns(repositories).expect("a pattern"),
            )
        });
    }

    /// Stores an image, and moves the image's tag to it.
    fn store(&mut self, image: Image) {
        let old = self.state.named::<Image>(&image.name).map(|old| Image {
            superseded: true,
            ..old.clone()
        });
        commit(
            &mut self.state,
            old.map(replace).into_iter().chain([create(image)]).collect(),
        );
    }

    /// Creates or updates the service, if the managers accept the signature of its image.
    fn update(&mut self, edit: impl FnOnce(&mut ServiceSpec)) -> Result<Vec<AdmittedImage>, Status> {
        let old = self.state.named::<Service>("web");
        let mut spec = old.and_then(current_spec).cloned().unwrap_or_default();
        spec.name = "web".into();
        edit(&mut spec);
        let mut changes = vec![match old {
            Some(old) => replace(revision::revise(old, spec, self.now_ms).expect("a revision")),
            None => create(revision::create(
                ServiceId::from_bytes([1; 16]),
                spec,
                self.now_ms,
            )),
        }];
        let mut admission = admit_images(&self.state, &changes, &self.ring, self.now_ms)?;
        if let Some((_, denial)) = admission.denials.pop() {
            return Err(denial);
        }
        changes.extend(admission.signing.changes);
        commit(&mut self.state, changes);
        Ok(admission.admitted)
    }

    fn run(&mut self, image: u8) -> Result<Vec<AdmittedImage>, Status> {
        self.update(|spec| spec.image_id = vec![image; 16])
    }
}

/// Returns whether the TUF metadata lists the image, so that a worker would run it.
fn is_listed(state: &State, image: &Image) -> bool {
    let mut repository = trust::open(state).expect("valid").expect("a repository");
    check_image(
        &mut repository,
        &StoredTufMetadata(state),
        image,
        MetadataFreshness::Any,
    )
    .is_ok()
}

#[test]
fn image_is_pinned_at_first_use_and_a_moved_tag_is_reported_with_both_digests() {
    let mut fixture = AdmissionTestCluster::new();
    fixture.store(image(1, NAME));
    assert!(!is_listed(&fixture.state, &image(1, NAME)));
    let first = fixture.run(1).expect("pinned").remove(0);
    assert_eq!(
        (first.reason(), first.previous_digest.len()),
        (AdmissionReason::Pinned, 0)
    );
    assert!(is_listed(&fixture.state, &image(1, NAME)));

    fixture.store(image(2, NAME));
    let moved = fixture.run(2).expect("pinned").remove(0);
    assert_eq!((moved.previous_digest, moved.digest), (vec![1; 32], vec![2; 32]));
    assert_eq!(fixture.run(1).expect("a rollback"), []);
}

#[test]
fn images_of_another_stack_do_not_make_a_deployment_too_large() {
    let mut fixture = AdmissionTestCluster::new();
    // Paths that are not those of images, so that the leader keeps them.
    let padding = "a".repeat(2_000);
    for batch in 0..2 {
        fixture.edit(|editor, _| {
            let mut paths =
                (0..130).map(|number| format!("stacks/other/services/{padding}/@{batch}-{number}"));
            paths.try_for_each(|path| editor.add_target(role::CLUSTER, &path, Target::of(b"other")))
        });
    }
    let images: Vec<Image> = (1..=12).map(|id| image(id, &format!("web:{id}"))).collect();
    commit(&mut fixture.state, images.iter().cloned().map(create).collect());
    let services = (1..=12).map(|id| {
        let spec = ServiceSpec {
            name: format!("web-{id}"),
            image_id: vec![id; 16],
            ..ServiceSpec::default()
        };
        create(revision::create(
            ServiceId::from_bytes([100 + id; 16]),
            spec,
            START,
        ))
    });
    let mut changes = Vec::from_iter(services);
    let admission = admit_images(&fixture.state, &changes, &fixture.ring, START).expect("admitted");
    assert!(admission.denials.is_empty() && trust::is_small(&admission.signing));
    changes.extend(admission.signing.changes);
    commit(&mut fixture.state, changes);

    let next_step =
        |state: &State| trust::maintenance::next_step(state, &fixture.ring, START).expect("valid");
    let mut state = fixture.state.clone();
    while let Some((step, _)) = next_step(&state) {
        assert!(trust::is_small(&step));
        commit(&mut state, step.changes);
    }
    assert!(images.iter().all(|image| is_listed(&state, image)));
}

#[test]
fn expired_trust_metadata_does_not_prevent_pinning_a_new_image() {
    let mut fixture = AdmissionTestCluster::new();
    fixture.store(image(1, NAME));
    fixture.now_ms += 3 * YEAR;
    assert_eq!(fixture.run(1).expect("pinned").len(), 1);
}

#[test]
fn stored_image_requires_a_signature_once_image_signing_is_enforced() {
    let mut fixture = AdmissionTestCluster::new();
    fixture.store(image(1, "web:1"));
    fixture.require_signatures(&[]);
    let status = fixture.run(1).expect_err("not signed");
    assert_error(&status, Code::NotSigned, "web:1", "bulkhead trust sign web:1");
    let paths = trust::image_paths(&image(1, "web:1")).expect("a valid name");
    fixture.edit(|editor, _| editor.add_target(role::CLUSTER, &paths.digest, paths.target));
    assert_eq!(
        fixture.run(1).expect("signed")[0].reason(),
        AdmissionReason::Signed
    );
}

#[test]
fn managers_sign_an_image_only_if_the_publisher_of_its_repository_has_signed_it() {
    let mut fixture = AdmissionTestCluster::new();
    fixture.require_signatures(&[]);
    fixture.store(cosigned(image(1, NAME), &Ed25519Signer::from_seed(&[8; 32])));
    assert_error(
        &fixture.run(1).expect_err("another key"),
        Code::NotSigned,
        ".sig",
        "oras cp -r",
    );
    fixture.store(cosigned(image(2, "registry.example/other/web:1"), &publisher()));
    assert_error(
        &fixture.run(2).expect_err("no rule"),
        Code::NotSigned,
        "",
        "trust sign",
    );

    fixture.store(cosigned(image(3, NAME), &publisher()));
    let admitted = fixture.run(3).expect("signed").remove(0);
    assert_eq!(admitted.reason(), AdmissionReason::Publisher);
    assert_eq!(admitted.signers, [publisher().public_key().to_string()]);
    assert!(is_listed(&fixture.state, &image(3, NAME)));
}

#[test]
fn expired_trust_metadata_blocks_new_images_but_not_scaling_or_rollback() {
    let mut fixture = AdmissionTestCluster::new();
    fixture.require_signatures(&[]);
    for id in 1..=3 {
        fixture.store(cosigned(image(id, NAME), &publisher()));
    }
    fixture.run(1).expect("signed");
    fixture.run(2).expect("signed");
    fixture.now_ms += 3 * YEAR;
    assert_error(
        &fixture.run(3).expect_err("stale"),
        Code::TrustDenied,
        "stale since",
        "trust renew",
    );
    fixture.update(|spec| spec.replicas = 9).expect("scaled");
    fixture.run(1).expect("a rollback");
}

#[test]
fn revoked_image_is_denied_even_with_a_valid_publisher_signature() {
    let mut fixture = AdmissionTestCluster::new();
    fixture.store(cosigned(image(1, NAME), &publisher()));
    fixture
        .update(|spec| (spec.image_id, spec.replicas) = (vec![1; 16], 2))
        .expect("pinned");
    let running = fixture
        .state
        .named::<Service>("web")
        .and_then(current_spec)
        .cloned()
        .expect("a spec");
    assert_eq!(check_restored_image(&fixture.state, &running), Ok(()));
    fixture.require_signatures(&[1]);
    check_restored_image(&fixture.state, &running).expect_err("no rollback returns to it");
    let restarted = fixture
        .update(|spec| spec.force_update += 1)
        .expect_err("revoked");
    assert_eq!(status_error::code(&restarted), Some(Code::TrustDenied));
    fixture.update(|spec| spec.replicas = 0).expect("scaled down");
}

#[test]
fn revoked_manifest_is_denied_if_a_registry_wraps_it_in_an_index() {
    let mut fixture = AdmissionTestCluster::new();
    fixture.require_signatures(&[1]);
    let manifest = cosigned(image(1, NAME), &publisher());
    fixture.store(Image {
        signatures: manifest.signatures.clone(),
        manifests: vec![manifest],
        ..image(2, NAME)
    });
    let denied = fixture.run(2).expect_err("revoked");
    assert_error(&denied, Code::TrustDenied, "is revoked", "--undo");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_that_each_pin_a_new_image_all_succeed() {
    let manager = TestManager::start().await;
    let images: Vec<Image> = (1..=12).map(|id| image(id, &format!("web:{id}"))).collect();
    manager.commit(images.iter().cloned().map(create).collect()).await;
    let client = ControlClient::new(manager.channel(&manager.admin));
    let creations = images.iter().map(|image| {
        let request = CreateServiceRequest {
            request_id: image.id.clone(),
            service_id: image.id.clone(),
            spec: Some(ServiceSpec {
                name: image.name.replace(':', "-"),
                image_name: image.name.clone(),
                ..ServiceSpec::default()
            }),
        };
        let mut client = client.clone();
        async move { client.create_service(request).await }
    });
    futures::future::try_join_all(creations)
        .await
        .expect("all are created");
    let state = manager.replica.state();
    assert!(images.iter().all(|image| is_listed(&state, image)));
}
