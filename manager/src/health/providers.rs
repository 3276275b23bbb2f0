//! The conditions of the providers of node groups.

use std::collections::BTreeMap;

use bulkhead_proto::describe::relative_time;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::Severity::Warning;
use bulkhead_proto::wire::{Group, Instance, ProviderStatus, User};

use super::{Condition, ConditionCode as Code, MINUTE_MS, Observation, created_at};
use crate::queries;

/// Time without a stored contact after which a provider is unreachable. A contact is stored once a minute.
const CONTACT_GRACE_MS: i64 = 3 * MINUTE_MS;
/// Time for which a provider may fail to list its machines.
const LISTING_GRACE_MS: i64 = MINUTE_MS;

pub(super) fn conditions(observed: &Observation) -> Vec<Condition> {
    let state = &observed.state;
    // No contact is stored without a quorum.
    if !observed.has_quorum || !GatedFeature::ProviderStatus.is_enabled(queries::feature_version(state)) {
        return Vec::new();
    }
    let mut needed_since: BTreeMap<&str, i64> = BTreeMap::new();
    for group in state.all::<Group>() {
        let wanted = group.spec.iter().flat_map(|spec| &spec.template);
        let in_use = state
            .users_of::<Instance>(group)
            .flat_map(|instance| &instance.template);
        for template in wanted.chain(in_use) {
            let since = needed_since.entry(&template.provider).or_insert(i64::MAX);
            *since = created_at(group).min(*since);
        }
    }
    let mut conditions = Vec::from_iter(
        needed_since
            .iter()
            .filter_map(|(name, since)| Some(outage(observed, name, *since)?.about(name))),
    );
    conditions.extend(state.all::<User>().filter_map(|user| {
        Some(unknown_machines(&user.name, user.provider_status.as_ref()?)?.about(&user.name))
    }));
    conditions
}

/// Returns why a provider that a group needs cannot create or destroy machines.
fn outage(observed: &Observation, name: &str, needed_since: i64) -> Option<Condition> {
    let user = observed.state.named::<User>(name);
    let status = user.and_then(|user| user.provider_status.as_ref());
    let expected_at = needed_since.max(user.map_or(0, created_at));
    let since = status.map_or(expected_at, |status| status.contact_at);
    if observed.has_lasted(since, CONTACT_GRACE_MS) {
        let contact = match (user, status) {
            (None, _) => "its user has been removed".to_owned(),
            (Some(_), None) if observed.state.cluster().is_some_and(|cluster| cluster.epoch > 1) => {
                "it has not connected since the restore or recovery, and may need a new login token; the workers of its \
                 suspended groups wait for it"
                    .to_owned()
            }
            (Some(_), None) => "it has never connected".to_owned(),
            (Some(_), Some(_)) => format!("its last contact was {}", relative_time(since, observed.now_ms)),
        };
        let cause =
            format!("{contact}; its groups replace no machine until bulkhead-provider runs on its host");
        let condition = Condition::new(
            Code::ProviderUnreachable,
            Warning,
            format!("provider {name} is unreachable"),
        );
        return Some(condition.since(since).because(&cause).suggest("group ls"));
    }
    let status = status.filter(|status| status.failing_since != 0)?;
    observed
        .has_lasted(status.failing_since, LISTING_GRACE_MS)
        .then(|| {
            Condition::new(
                Code::ProviderFailing,
                Warning,
                format!("provider {name} cannot list its machines"),
            )
            .since(status.failing_since)
            .because(&status.listing_error)
            .suggest("group ls")
        })
}

fn unknown_machines(name: &str, status: &ProviderStatus) -> Option<Condition> {
    (!status.unknown_machines.is_empty()).then(|| {
        let summary = format!("provider {name} has machines that the cluster does not know");
        Condition::new(Code::MachineUnknown, Warning, summary).because(&format!(
            "copy any data from them, and run `bulkhead-provider destroy {name} --machine NAME` on the provider's host for \
             each: {}",
            status.unknown_machines.join(", ")
        ))
    })
}
