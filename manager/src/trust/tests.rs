//! Tests of the TUF repository's maintenance and of submitted changes, with a manual clock.

mod maintenance;
mod os_images;
mod submission;

use bulkhead_proto::wire::{
    ChangeTrustRequest, ChangedTrustFile, Cluster, RoleBinding, Transaction, UserRole,
};
use bulkhead_raft::state::replace;
use bulkhead_trust::{Ed25519Signer, RepositoryEditor, RoleSigners, Signer as _};
use prost::Message as _;

use super::*;
use crate::keys::key_ring::KeyRing;
use crate::plan::AtomicChangeSet;
use crate::testing::InitialCluster;

const START: i64 = 1_700_000_000_000;
const DAY: i64 = 86_400_000;
/// A TUF target path that is not an image's, so that the leader never removes it as unused.
const PATH: &str = "services/web/@1";

fn key_holder(number: u8) -> Ed25519Signer {
    Ed25519Signer::from_seed(&[number; 32])
}

fn key_holders(numbers: &[u8], threshold: usize) -> RoleSigners {
    let keys = numbers
        .iter()
        .map(|&number| key_holder(number).public_key().clone());
    RoleSigners {
        keys: keys.collect(),
        threshold,
    }
}

fn admin() -> UserAccess {
    UserAccess::admin("admin")
}

fn deployer(stack: &str) -> UserAccess {
    UserAccess::new("ci", &[RoleBinding::new(UserRole::Deployer, stack)])
}

/// The state of a cluster with one manager, and its clock.
struct TestCluster {
    state: State,
    ring: KeyRing,
    now_ms: i64,
}

impl TestCluster {
    fn new() -> Self {
        let InitialCluster { state, ring, .. } = InitialCluster::new(START);
        Self {
            state,
            ring,
            now_ms: START,
        }
    }

    fn commit(&mut self, step: AtomicChangeSet) {
        let transaction = Transaction {
            feature_version: 1,
            actor: "manager/leader".into(),
            at: self.now_ms,
            preconditions: step.preconditions,
            changes: step.changes,
            ..Default::default()
        };
        let bytes = transaction.encode_to_vec();
        assert!(bytes.len() <= bulkhead_proto::limits::MAX_TRANSACTION_BYTES);
        let applied = self.state.apply(self.state.index() + 1, 1, &bytes);
        assert_eq!(
            applied.expect("a supported feature version").outcome.rejection,
            None
        );
    }

    fn commit_changes(&mut self, changes: Vec<bulkhead_proto::wire::Change>) {
        self.commit(AtomicChangeSet {
            changes,
            ..Default::default()
        });
    }

    fn edit_cluster(&mut self, edit: impl FnOnce(&mut Cluster, &KeyRing)) {
        let mut cluster = self.state.cluster().expect("initialized").clone();
        edit(&mut cluster, &self.ring);
        self.commit_changes(vec![replace(cluster)]);
    }

    /// Commits the leader's TUF maintenance transactions until none is due, and returns their number.
    fn maintain(&mut self) -> usize {
        for steps in 0..50 {
            let next = super::maintenance::next_step(&self.state, &self.ring, self.now_ms);
            match next.expect("valid metadata") {
                Some((step, _)) => self.commit(step),
                None => return steps,
            }
        }
        panic!("the leader never runs out of steps");
    }

    fn keys(&self) -> ManagerSigningKeys {
        ManagerSigningKeys::open(&self.state, &self.ring).expect("the keys can be decrypted")
    }

    fn repository(&self) -> TrustedRepository {
        open(&self.state).expect("valid metadata").expect("a repository")
    }

    /// Returns a TUF client that has pinned the first root metadata, as a worker does.
    fn new_client(&self) -> TrustedRepository {
        let root = Bytes::copy_from_slice(&file(&self.state, "1.root").expect("a root").content);
        TrustedRepository::from_root(root, RollbackCheck::EveryRole).expect("a valid root")
    }

    /// Returns whether the TUF client `client` finds a target at `path` in unexpired metadata.
    fn is_signed_for(&self, client: &mut TrustedRepository, path: &str) -> Result<bool, TrustError> {
        let (source, expiry) = (StoredTufMetadata(&self.state), ExpiryCheck::At(self.now_ms));
        client.refresh(&source, expiry)?;
        Ok(client.find(path, &source, expiry)?.is_some())
    }

    fn is_signed(&self, path: &str) -> Result<bool, TrustError> {
        self.is_signed_for(&mut self.new_client(), path)
    }

    fn sign_as_managers(&mut self, edit: impl FnOnce(&mut RepositoryEditor<'_>) -> Result<(), TrustError>) {
        let step = self
            .keys()
            .sign_edit(&self.state, &mut self.repository(), self.now_ms, edit);
        self.commit(step.expect("the managers hold the role"));
    }

    /// Returns the request that submits an edit of the TUF repository, signed with these test keys.
    fn request(
        &self,
        signers: &[u8],
        edit: impl FnOnce(&mut RepositoryEditor<'_>) -> Result<(), TrustError>,
    ) -> ChangeTrustRequest {
        let (mut repository, source) = (self.repository(), StoredTufMetadata(&self.state));
        let mut editor = RepositoryEditor::new(&mut repository, &source);
        edit(&mut editor).expect("a valid edit");
        let mut change = editor.finish(self.now_ms);
        let requirements = change
            .requirements(&mut repository, &source)
            .expect("known roles");
        for &number in signers {
            change.sign(&requirements, &key_holder(number)).expect("signed");
        }
        let files = change.files.into_iter().map(|(role, file)| ChangedTrustFile {
            role,
            content: file.content.to_vec(),
            base_version: file.base_version,
        });
        ChangeTrustRequest {
            change_id: vec![1; 16],
            files: files.collect(),
            ..Default::default()
        }
    }

    /// Submits a change to the TUF repository, and returns whether it was published.
    fn submit(&mut self, access: &UserAccess, request: &ChangeTrustRequest) -> Result<bool, Code> {
        let (mut repository, keys) = (self.repository(), self.keys());
        let decision =
            super::submission::decide(&self.state, &mut repository, &keys, access, request, self.now_ms);
        let decision =
            decision.map_err(|status| crate::status_error::code(&status).expect("an error code"))?;
        let changes = &decision.step.changes;
        crate::ownership::check_changes(&self.state, access, changes).expect("allowed at the commit too");
        if let Some(step) = decision.step.if_any() {
            self.commit(step);
        }
        Ok(decision.is_published)
    }

    /// Transfers the TUF roles `root`, `targets` and `cluster` to the test keys 1 to 3, with a threshold of
    /// two, as `trust init` does. Key 4 signs for the stack `shop`, and the managers keep the role
    /// `publishers`.
    fn move_to_key_holders(&mut self) {
        let people = key_holders(&[1, 2, 3], 2);
        let managers = RoleSigners::any_of([self.keys().newest().public_key().clone()]);
        let policy = bulkhead_trust::TrustPolicy {
            level: TrustLevel::Images,
            ..Default::default()
        };
        let request = self.request(&[1, 2, 4], |editor| {
            editor.set_top_level_signers(role::ROOT, &people)?;
            editor.set_top_level_signers(role::TARGETS, &people)?;
            editor.set_policy(&policy)?;
            editor.delegate(role::CLUSTER, &people, path::cluster_patterns())?;
            editor.delegate(
                role::PUBLISHERS,
                &managers,
                path::repository_patterns("acme/*").expect("a pattern"),
            )?;
            editor.delegate(
                &role::for_stack("shop"),
                &key_holders(&[4], 1),
                path::stack_patterns("shop"),
            )
        });
        assert_eq!(self.submit(&admin(), &request), Ok(true));
    }
}

fn add_path(editor: &mut RepositoryEditor<'_>) -> Result<(), TrustError> {
    editor.add_target(role::CLUSTER, PATH, Target::of(b"content"))
}
