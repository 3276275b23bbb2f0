//! The two methods of providers. A provider is a user, and serves the instances whose template has its name.
//!
//! A provider may change no object through any other method. These methods therefore commit without the ownership check
//! of other requests, and their plans touch only the caller's own status, instances and join tokens.

mod claim;
mod orders;
mod reports;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use bulkhead_platform::rate_limit::{KeyedRateLimiter, RateLimit};
use bulkhead_platform::sync::lock;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{
    ClaimInstanceRequest, ClaimInstanceResponse, Group, GroupSpec, Instance, InstancePhase, JoinToken,
    SyncMachinesRequest, SyncMachinesResponse,
};
use bulkhead_proto::{Code, Digest, Role};
use bulkhead_raft::state::{ObjectKey, State, StateObject as _};
use prost::Message as _;
use tonic::Status;

use self::reports::MachineInventory;
use super::groups::MAX_INSTANCES;
use super::join_tokens::token_text_for_node;
use crate::api::control::access::users::IssuingUser;
use crate::api::control::change::cluster;
use crate::api::control::observability::audit;
use crate::api::control::{ControlService, check};
use crate::auth::authz::{Principal, stale_replica_error};
use crate::plan::AtomicChangeSet;
use crate::queries;
use crate::status_error::contention_error;
use crate::trust::os_images;
use crate::volumes::unknown;

/// The rate at which the reports about one machine are written to the Raft log. A change beyond it is written later,
/// because each request lists all machines again.
const REPORT_RATE_LIMIT: RateLimit = RateLimit::events(10, Duration::from_secs(10));
/// The rate at which one instance can be claimed. Each claim is a Raft log entry.
const CLAIM_RATE_LIMIT: RateLimit = RateLimit::events(10, Duration::from_secs(60));
/// Time in which a group may replace each of its machines once, in the long run.
const REPLACEMENT_INTERVAL_MS: u32 = 3_600_000;
/// The rate at which a group gets new machines, in tokens of a millisecond. It allows 20 replacements of all machines at
/// once. Each machine causes several audit records, so without a limit a provider could flush the audit log.
const MACHINE_RATE_LIMIT: RateLimit =
    RateLimit::events(20 * REPLACEMENT_INTERVAL_MS, Duration::from_millis(1));

/// The limits on how often a provider may cause a write for each of its instances and groups.
#[derive(Debug)]
pub(crate) struct ProviderRateLimits {
    reports: Mutex<KeyedRateLimiter<Option<ObjectKey>>>,
    claims: Mutex<KeyedRateLimiter<Option<ObjectKey>>>,
    /// Keyed by group and template, so that the failures of one template do not delay its correction.
    machines: Mutex<KeyedRateLimiter<Digest>>,
}

impl Default for ProviderRateLimits {
    fn default() -> Self {
        // During an update, an instance and its replacement exist together.
        let limiter = |rate| Mutex::new(KeyedRateLimiter::new(rate, 2 * MAX_INSTANCES));
        Self {
            reports: limiter(REPORT_RATE_LIMIT),
            claims: limiter(CLAIM_RATE_LIMIT),
            machines: Mutex::new(KeyedRateLimiter::new(MACHINE_RATE_LIMIT, MAX_INSTANCES)),
        }
    }
}

/// The times on the monotonic clock at which this process has handled the first claims of instances that have not joined.
/// No machine is older than that claim.
#[derive(Debug, Default)]
pub(crate) struct FirstClaimTimes(Mutex<BTreeMap<Vec<u8>, Duration>>);

impl FirstClaimTimes {
    fn record(&self, state: &State, instance: &Instance, now: Duration) {
        let mut times = lock(&self.0);
        times.retain(|id, _| {
            state
                .by_id::<Instance>(id)
                .is_some_and(|claimed| claimed.node_id.is_empty())
        });
        times.insert(instance.id.clone(), now);
    }

    fn is_claimed_since(&self, instance: &Instance, since: Duration) -> bool {
        lock(&self.0).get(&instance.id).is_some_and(|at| *at >= since)
    }
}

impl ControlService {
    /// Stores what has changed about the caller's machines, and returns the work that is left for it. `connected_at` is the
    /// time of the caller's connection on the monotonic clock.
    pub(crate) async fn exchange_machine_reports(
        &self,
        caller: &Principal,
        connected_at: Duration,
        request: &SyncMachinesRequest,
    ) -> Result<SyncMachinesResponse, Status> {
        let context = &self.context;
        let inventory = MachineInventory::from_request(caller.access.name(), request, self.now())?;
        // A replica that lags could mistake a new machine for an orphan. `seen_index` alone does not rule that out,
        // because a provider forgets it when it restarts.
        let state = self.state();
        // Without a quorum the request must fail, because that makes the provider start the stopped managers.
        let needs_latest_state = !context.fresh.is_fresh()
            || state.index() < request.seen_index
            || orders::orphans(&state, &inventory).next().is_some();
        if (needs_latest_state && !context.fresh.catch_up(&self.peers).await)
            || self.state().index() < request.seen_index
        {
            return Err(stale_replica_error());
        }
        if context.replica.sole_member_log().is_some() {
            let plan = |state: &State| {
                let unwitnessed = inventory.unwitnessed(state, |instance| {
                    self.first_claims.is_claimed_since(instance, connected_at)
                });
                Ok(unknown::request_reports(state, &unwitnessed))
            };
            // No order may be given before all of them are stored, which can take several transactions.
            while context
                .change(&caller.actor, self.own_request()?, plan)
                .await?
                .is_some()
            {}
        }
        let may_write = |instance: &Instance| {
            lock(&self.provider_limits.reports).try_spend(instance.key(), 1, context.clock.monotonic())
        };
        let plan = |state: &State| Ok(inventory.plan(state, may_write).if_any());
        context.change(&caller.actor, self.own_request()?, plan).await?;
        let plan = |state: &State| Ok(status::plan(state, &inventory, &request.listing_error));
        context.change(&caller.actor, self.own_request()?, plan).await?;
        let state = self.state();
        let cluster = cluster(&state)?;
        Ok(SyncMachinesResponse {
            index: state.index(),
            cluster_id: cluster.id.clone(),
            epoch: cluster.epoch,
            orders: orders::plan(&state, &inventory),
            suspect_machines: orders::suspect_machines(&state, inventory.provider),
            manager_machines: orders::manager_machines(&state, inventory.provider),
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
        let is_repeated = self.state().by_id::<JoinToken>(&request.instance_id).is_some();
        let are_claims_aggregated =
            GatedFeature::AggregatedClaims.is_enabled(queries::feature_version(&self.state()));
        let plan = |state: &State| {
            let now_ms = self.now();
            let provider = IssuingUser::of_provider(state, caller, now_ms)?;
            let instance = claim::find_claimable(state, &provider, &request.instance_id, now_ms)?;
            if !lock(&self.provider_limits.claims).try_spend(instance.key(), 1, context.clock.monotonic()) {
                let why = format!("instance {} has been claimed too often", instance.name);
                return Err(Code::Busy.to_status(why, "wait a minute and try again"));
            }
            os_images::check_instance(state, instance).inspect_err(|_| {
                let detail = format_args!("claim: instance {} has a revoked OS image", instance.name);
                context.notes.record_denial(&caller.actor, caller.ip(), detail);
            })?;
            if instance.phase() == InstancePhase::Pending {
                self.charge_new_machine(caller, state, instance)?;
                self.first_claims
                    .record(state, instance, context.clock.monotonic());
            }
            let mut step = claim::plan(state, &provider, instance, &secret, now_ms)?;
            if is_repeated && !are_claims_aggregated {
                step.preconditions.extend(audit::quota(state, &caller.access));
            }
            Ok(Some(step))
        };
        // The secret of an earlier attempt is lost, so a retry must not be deduplicated by the client's request id.
        let index = context.change(&caller.actor, self.own_request()?, plan).await?;
        let state = self.state();
        if is_repeated && are_claims_aggregated {
            context.notes.record_repeated_claim(&caller.actor, caller.ip());
        }
        let instance = state
            .by_id::<Instance>(&request.instance_id)
            .ok_or_else(contention_error)?;
        let token = state
            .by_id::<JoinToken>(&instance.id)
            .ok_or_else(contention_error)?;
        let role = Role::from_wire(token.role())
            .ok_or_else(|| check::invalid("role", "the instance has no role"))?;
        // A machine keeps its first token in its configuration, so only that of a rejoin may prove a restore.
        let for_node = if instance.node_id.is_empty() {
            ""
        } else {
            instance.name.as_str()
        };
        Ok(ClaimInstanceResponse {
            index: index.unwrap_or_default(),
            join_token: token_text_for_node(&state, role, for_node, secret)?,
        })
    }

    /// Counts a new machine against the limit of its group. Fails if the group has had too many.
    fn charge_new_machine(
        &self,
        caller: &Principal,
        state: &State,
        instance: &Instance,
    ) -> Result<(), Status> {
        let spec = active_group(state, instance).and_then(|group| group.spec.as_ref());
        let template = instance.template.clone().unwrap_or_default().encode_to_vec();
        let key = Digest::of(&[&instance.group_id[..], &template].concat());
        let now = self.context.clock.monotonic();
        if lock(&self.provider_limits.machines).try_spend(key, spec.map_or(0, machine_cost_ms), now) {
            return Ok(());
        }
        self.context
            .notes
            .record_denial(&caller.actor, caller.ip(), "claim: too many new machines");
        Err(Code::Busy.to_status(
            format!("the group of instance {} has replaced its machines too often", instance.name),
            "find out why machines fail with `bulkhead group inspect`; the limit allows each machine one replacement per hour",
        ))
    }
}

/// Returns what a new machine costs of [`MACHINE_RATE_LIMIT`]. A group can replace all its machines in each
/// [`REPLACEMENT_INTERVAL_MS`], or twice within their maximum age if that is more often.
fn machine_cost_ms(spec: &GroupSpec) -> u64 {
    let interval_ms = match spec.max_age_ms {
        0 => REPLACEMENT_INTERVAL_MS.into(),
        max_age_ms => (max_age_ms / 2).min(REPLACEMENT_INTERVAL_MS.into()),
    };
    interval_ms / u64::from(spec.size.max(1))
}

/// Returns whether the user with the name `provider` creates and destroys the machine of `instance`.
fn is_served_by(instance: &Instance, provider: &str) -> bool {
    instance
        .template
        .as_ref()
        .is_some_and(|template| template.provider == provider)
}

/// Returns the changes that suspend the groups which name `provider`. They accompany the creation of a user with that
/// name, which is not the user that an administrator has chosen for these groups.
pub(crate) fn suspend_groups_of(state: &State, provider: &str) -> AtomicChangeSet {
    let mut step = AtomicChangeSet::default();
    for group in state.all::<Group>().filter(|group| !group.suspended) {
        let current = group.spec.as_ref().and_then(|spec| spec.template.as_ref());
        let mut templates = current.into_iter().chain(&group.previous_template);
        let mut instances = state.users_of::<Instance>(group);
        if templates.any(|template| template.provider == provider)
            || instances.any(|instance| is_served_by(instance, provider))
        {
            step.unless_changed(group);
            step.replace(Group {
                suspended: true,
                ..group.clone()
            });
        }
    }
    step
}

/// Returns the group of an instance, unless it is suspended.
fn active_group<'a>(state: &'a State, instance: &Instance) -> Option<&'a Group> {
    state
        .by_id::<Group>(&instance.group_id)
        .filter(|group| !group.suspended)
}
