//! The methods that read and change the cluster's TUF repository.

use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::{
    ChangeTrustRequest, ChangeTrustResponse, GetTrustMetadataRequest, GetTrustMetadataResponse, Kind,
    PendingTrustChange, TrustFile, TrustMetadataFile,
};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use bulkhead_trust::{MetadataFiles, role};
use tonic::Status;

use crate::api::control::access::users::LastingAccess;
use crate::api::control::change::{MAX_PLAN_ATTEMPTS, PlannedTransaction, conflict_error, request_id};
use crate::api::control::{ControlService, check, ids};
use crate::auth::authz::Principal;
use crate::keys::key_ring::KeyRing;
use crate::status_error::internal;
use crate::trust::submission::{self, TrustChangeDecision};
use crate::trust::{self, ManagerSigningKeys, trust_error_status};

/// Maximum number of delegated TUF roles whose metadata one request may ask for.
const MAX_REQUESTED_ROLES: usize = 1_024;
/// Size above which no further TUF metadata file is added to a response. The client requests the remaining
/// files separately.
const MAX_RESPONSE_BYTES: usize = limits::MAX_MESSAGE_BYTES - 2 * limits::MAX_TRUST_METADATA_BYTES;

/// Returns the metadata of the top-level TUF roles, and of each requested role that exists and that the user
/// may read.
pub(crate) fn metadata(
    state: &State,
    ring: &KeyRing,
    access: &UserAccess,
    request: &GetTrustMetadataRequest,
) -> Result<GetTrustMetadataResponse, Status> {
    if request.roles.len() > MAX_REQUESTED_ROLES
        || !request.roles.iter().all(|name| role::is_valid_name(name))
    {
        let why = format!("expected at most {MAX_REQUESTED_ROLES} valid role names");
        return Err(check::invalid("roles", &why));
    }
    // Only the role `cluster` can list OS images.
    let is_provider = access.allows(Permission::Provision, "");
    let may_read = |name: &String| {
        trust::may_read_role(access, name) || (is_provider && role::without_hash_bin(name) == role::CLUSTER)
    };
    let (readable, withheld_roles): (Vec<String>, Vec<String>) =
        request.roles.iter().cloned().partition(may_read);
    let newest_root = trust::root_version(state);
    let roots = (request.root_version.saturating_add(1)..=newest_root).map(MetadataFiles::root_name);
    let top_level = [role::TIMESTAMP, role::SNAPSHOT, role::TARGETS].map(str::to_owned);
    let (mut files, mut bytes) = (Vec::new(), 0);
    for name in top_level.into_iter().chain(roots).chain(readable) {
        if let Some(file) = trust::file(state, &name).filter(|_| bytes <= MAX_RESPONSE_BYTES) {
            bytes += file.content.len();
            let content = file.content.clone();
            files.push(TrustMetadataFile { name, content });
        }
    }
    let shared = match withheld_roles.iter().any(|name| name == role::CLUSTER) {
        true => trust::shared_cluster_role(state, access),
        false => None,
    };
    Ok(GetTrustMetadataResponse {
        shared_cluster_role: shared.map(|file| file.content.clone()).unwrap_or_default(),
        index: state.index(),
        files,
        manager_key: open_keys(state, ring)?.newest().public_key_bytes().to_vec(),
        withheld_roles,
        feature_version: state
            .unrestricted()
            .cluster()
            .map_or(0, |cluster| cluster.feature_version),
    })
}

impl ControlService {
    /// Publishes a change to the TUF repository, or stores it as pending if it lacks signatures.
    pub(crate) async fn submit_trust_change(
        &self,
        caller: &Principal,
        mut request: ChangeTrustRequest,
    ) -> Result<ChangeTrustResponse, Status> {
        let id = request_id(&request.request_id)?;
        for _ in 0..MAX_PLAN_ATTEMPTS {
            let scan = self.cpu.acquire(&caller.access).await;
            let (state, ring, now_ms) = (self.state(), self.context.key_ring.clone(), self.now());
            request.change_id = change_id(&state, &request);
            let (access, submitted) = (caller.access.clone(), request.clone());
            let denial = self.check_top_level_change(caller, &request).err();
            let decided = scan.run(move || {
                let keys = open_keys(&state, &ring)?;
                let repository = trust::open(&state).map_err(|error| trust_error_status(&error))?;
                let mut repository = repository.ok_or_else(no_repository_error)?;
                // With offline keys, their holders decide instead.
                if let Some(denial) = denial {
                    let root = repository.role_status(role::ROOT, &trust::StoredTufMetadata(&state));
                    if keys.can_sign(&root.map_err(|error| trust_error_status(&error))?.signers) {
                        return Err(denial);
                    }
                }
                submission::decide(&state, &mut repository, &keys, &access, &submitted, now_ms)
            });
            let TrustChangeDecision { step, is_published } = decided.await?;
            let plan = PlannedTransaction {
                preconditions: step.preconditions,
                changes: step.changes,
                ..PlannedTransaction::about(&request.change_id)
            };
            if let Some(index) = self.commit(caller, id, Kind::TrustFile, plan).await? {
                return Ok(ChangeTrustResponse {
                    index,
                    published: is_published,
                    change_id: request.change_id,
                });
            }
        }
        Err(conflict_error("the trust metadata"))
    }

    /// Checks that an admin that changes a top-level role may have the managers sign the change.
    fn check_top_level_change(&self, caller: &Principal, request: &ChangeTrustRequest) -> Result<(), Status> {
        let mut roles = request.files.iter().map(|file| file.role.as_str());
        if caller.access.allows(Permission::Admin, "")
            && roles.any(|name| matches!(name, role::ROOT | role::TARGETS))
        {
            self.require_permanent(caller, LastingAccess::TrustRoot)?;
        }
        Ok(())
    }
}

/// Returns the id of the pending change that `request` adds signatures to, or else the id for a new one.
fn change_id(state: &State, request: &ChangeTrustRequest) -> Vec<u8> {
    if state.by_id::<PendingTrustChange>(&request.change_id).is_some() {
        return request.change_id.clone();
    }
    // The pending change of a retry may be gone because it was published, which is a success.
    let (id, kind) = (&request.request_id, Kind::PendingTrustChange);
    ids::assign(state, id, kind).unwrap_or_else(|_| ids::derive(state, id, kind, "").to_vec())
}

/// Plans to delete the cluster's TUF repository. The leader then creates a new one, in which the managers
/// hold the key of every role.
pub(crate) fn reset(state: &State) -> PlannedTransaction {
    let mut plan = PlannedTransaction::default();
    for file in state.all::<TrustFile>() {
        plan = plan.unless_changed(file).delete(file);
    }
    for pending in state.all::<PendingTrustChange>() {
        plan = plan.unless_changed(pending).delete(pending);
    }
    // A new version of the cluster object makes the leader check the repository at once.
    match state.cluster() {
        Some(cluster) => plan.unless_changed(cluster).replace(cluster.clone()),
        None => plan,
    }
}

fn open_keys(state: &State, ring: &KeyRing) -> Result<ManagerSigningKeys, Status> {
    if trust::root_version(state) == 0 {
        return Err(no_repository_error());
    }
    ManagerSigningKeys::open(state, ring)
        .map_err(|error| internal("cannot decrypt its key for the trust metadata", &error))
}

fn no_repository_error() -> Status {
    Code::NotReady.to_status(
        "the leader has not created the trust repository yet",
        "try again in a few seconds",
    )
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{RoleBinding, UserRole};

    use super::*;
    use crate::testing::InitialCluster;

    #[test]
    fn provider_can_download_only_the_delegated_role_that_lists_os_images() {
        let InitialCluster { state, ring, .. } = InitialCluster::new(1_700_000_000_000);
        let access = UserAccess::new("local", &[RoleBinding::new(UserRole::Provisioner, "")]);
        let request = GetTrustMetadataRequest {
            root_version: 1,
            roles: ["cluster", "cluster.a", "publishers", "stack-shop"]
                .map(str::to_owned)
                .into(),
        };
        let response = metadata(&state, &ring, &access, &request).expect("allowed");
        assert_eq!(response.withheld_roles, ["publishers", "stack-shop"]);
    }

    #[test]
    fn stack_user_cannot_download_trust_metadata_that_lists_other_stacks() {
        let InitialCluster { state, ring, .. } = InitialCluster::new(1_700_000_000_000);
        let fetch = |stack: &str, root_version| {
            let access = UserAccess::new("ci", &[RoleBinding::new(UserRole::Viewer, stack)]);
            let roles = vec![role::CLUSTER.to_owned()];
            let response = metadata(
                &state,
                &ring,
                &access,
                &GetTrustMetadataRequest { root_version, roles },
            );
            let response = response.expect("allowed");
            let names: Vec<String> = response.files.into_iter().map(|file| file.name).collect();
            (names.join(" "), response.withheld_roles.join(" "))
        };
        assert_eq!(
            fetch("", 0),
            (
                "timestamp snapshot targets 1.root cluster".to_owned(),
                String::new()
            )
        );
        assert_eq!(
            fetch("shop", 1),
            ("timestamp snapshot targets".to_owned(), "cluster".to_owned())
        );
    }
}
