//! The two methods of providers. A provider is a user, and serves the instances whose template has its name.
//!
//! A provider may change no object through any other method. These methods therefore commit without the ownership check
//! of other requests, and their plans touch only the caller's own instances and their join tokens.

mod claim;
mod orders;
mod quota;
mod reports;
#[cfg(test)]
mod tests;

use std::sync::Mutex;
use std::time::Duration;

use bulkhead_platform::rate_limit::{KeyedRateLimiter, RateLimit};
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{
    ClaimInstanceRequest, ClaimInstanceResponse, Group, Instance, SyncMachinesRequest, SyncMachinesResponse,
};
use bulkhead_proto::{Code, Role};
use bulkhead_raft::state::{ObjectKey, State, StateObject as _};
use tonic::Status;

use self::reports::MachineInventory;
use super::groups::MAX_INSTANCES;
use super::join_tokens::token_text;
use crate::api::control::access::users::IssuingUser;
use crate::api::control::change::cluster;
use crate::api::control::observability::audit;
use crate::api::control::{ControlService, check};
use crate::auth::authz::{Principal, stale_replica_error};
use crate::status_error::contention_error;
use crate::trust::os_images;

/// The rate at which the reports about one machine are written to the Raft log. A change beyond it is written later,
/// because each request lists all machines again.
const REPORT_RATE_LIMIT: RateLimit = RateLimit::events(10, Duration::from_secs(10));
/// The rate at which one instance can be claimed. Each claim is a Raft log entry and an audit record.
const CLAIM_RATE_LIMIT: RateLimit = RateLimit::events(10, Duration::from_secs(60));

/// The limits on how often a provider may cause a write for each of its instances.
#[derive(Debug)]
pub(crate) struct ProviderRateLimits {
    reports: Mutex<KeyedRateLimiter<Option<ObjectKey>>>,
    claims: Mutex<KeyedRateLimiter<Option<ObjectKey>>>,
}

impl Default for ProviderRateLimits {
    fn default() -> Self {
        // During an update, an instance and its replacement exist together.
        let limiter = |rate| Mutex::new(KeyedRateLimiter::new(rate, 2 * MAX_INSTANCES));
        Self {
            reports: limiter(REPORT_RATE_LIMIT),
            claims: limiter(CLAIM_RATE_LIMIT),
        }
    }
}

impl ControlService {
    /// Stores what has changed about the caller's machines, and returns the work that is left for it.
    pub(crate) async fn exchange_machine_reports(
        &self,
        caller: &Principal,
        request: &SyncMachinesRequest,
    ) -> Result<SyncMachinesResponse, Status> {
        let context = &self.context;
        let inventory = MachineInventory::from_request(caller.access.name(), request)?;
        // A replica that lags could mistake a new machine for an orphan. `seen_index` alone does not rule that out,
        // because a provider forgets it when it restarts.
        let state = self.state();
        let needs_latest_state =
            state.index() < request.seen_index || orders::orphans(&state, &inventory).next().is_some();
        if (needs_latest_state && !context.fresh.catch_up(&self.peers).await)
            || self.state().index() < request.seen_index
        {
            return Err(stale_replica_error());
        }
        let may_write = |instance: &Instance| {
            lock(&self.provider_limits.reports).try_spend(instance.key(), 1, context.clock.monotonic())
        };
        let plan = |state: &State| Ok(inventory.plan(state, may_write).if_any());
        context.change(&caller.actor, self.own_request()?, plan).await?;
        let state = self.state();
        let cluster = cluster(&state)?;
        Ok(SyncMachinesResponse {
            index: state.index(),
            cluster_id: cluster.id.clone(),
            epoch: cluster.epoch,
            orders: orders::plan(&state, &inventory),
        })
    }

    /// Issues the join token of one of the caller's instances.
    pub(crate) async fn issue_instance_token(
        &self,
        caller: &Principal,
        request: &ClaimInstanceRequest,
    ) -> Result<ClaimInstanceResponse, Status> {
        let context = &self.context;
        // The instance may be newer on the manager that gave the order.
        if !context.fresh.catch_up(&self.peers).await {
            return Err(stale_replica_error());
        }
        let secret = self.new_token_secret()?;
        let plan = |state: &State| {
            let provider = IssuingUser::of_provider(state, caller, self.now())?;
            let instance = claim::find_claimable(state, &provider, &request.instance_id)?;
            if !lock(&self.provider_limits.claims).try_spend(instance.key(), 1, context.clock.monotonic()) {
                let why = format!("instance {} has been claimed too often", instance.name);
                return Err(Code::Busy.to_status(why, "wait a minute and try again"));
            }
            os_images::check_instance(state, instance).inspect_err(|_| {
                let detail = format_args!("claim: instance {} has a revoked OS image", instance.name);
                context.notes.record_denial(&caller.actor, caller.ip(), detail);
            })?;
            quota::check(state, caller, self.now()).inspect_err(|_| {
                context
                    .notes
                    .record_denial(&caller.actor, caller.ip(), "claim: audit quota exceeded");
            })?;
            let mut step = claim::plan(state, &provider, instance, &secret, self.now())?;
            step.preconditions.extend(audit::quota(&caller.access));
            Ok(Some(step))
        };
        // The secret of an earlier attempt is lost, so a retry must not be deduplicated by the client's request id.
        let index = context.change(&caller.actor, self.own_request()?, plan).await?;
        let state = self.state();
        let instance = state
            .by_id::<Instance>(&request.instance_id)
            .ok_or_else(contention_error)?;
        let role = Role::from_wire(instance.role())
            .ok_or_else(|| check::invalid("role", "the instance has no role"))?;
        Ok(ClaimInstanceResponse {
            index: index.unwrap_or_default(),
            join_token: token_text(&state, role, secret)?,
        })
    }
}

/// Returns whether the user with the name `provider` creates and destroys the machine of `instance`.
fn is_served_by(instance: &Instance, provider: &str) -> bool {
    instance
        .template
        .as_ref()
        .is_some_and(|template| template.provider == provider)
}

/// Returns the group of an instance, unless a recovery has suspended it.
fn active_group<'a>(state: &'a State, instance: &Instance) -> Option<&'a Group> {
    state
        .by_id::<Group>(&instance.group_id)
        .filter(|group| !group.suspended)
}
