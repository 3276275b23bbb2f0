//! Objects that the leader deletes by itself: tickets and grants that have expired, and networks of stacks that no service is in.

use bulkhead_identity::seam::millis;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{Grant, Network, Service};
use bulkhead_raft::state::State;

use super::plan::{Plan, Step};

/// Deletes grants that ended, so that nobody has what they granted any more, and tickets that ended long enough ago: who was admitted by one is a
/// node, and needs it no more. Wakes at the end of the next grant.
pub(crate) fn expired(state: &State, now_ms: i64) -> Plan {
    let kept = millis(limits::TICKET_KEPT);
    let tickets = state.tickets();
    let tickets = tickets.filter(|ticket| ticket.expires_at.saturating_add(kept) <= now_ms);
    let grants = state.all::<Grant>().filter(|it| it.ends_at > 0);
    let (ended, live): (Vec<&Grant>, Vec<&Grant>) = grants.partition(|it| it.ends_at <= now_ms);
    let mut plan: Plan = tickets.map(Step::deleting).collect();
    plan.steps.extend(ended.into_iter().map(Step::deleting));
    plan.wake_at_ms = live.iter().map(|it| it.ends_at).min();
    plan
}

/// Deletes the networks that came with a stack and have no service any more. Those that an operator made stay.
pub(crate) fn unused_networks(state: &State) -> Plan {
    let of_stacks = state.all::<Network>().filter(|it| !it.stack.is_empty());
    let unused = of_stacks.filter(|it| state.users_of::<Service>(*it).next().is_none());
    unused.map(Step::deleting).collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{NetworkMember, ServiceSpec, ServiceVersion, Ticket};
    use bulkhead_raft::state::{create, delete};

    use super::*;
    use crate::testing::state;

    #[test]
    fn a_ticket_goes_a_day_after_it_ended_and_a_grant_at_once() {
        const DAY_MS: i64 = 86_400_000;
        let ticket = |n: u8, expires_at: i64| Ticket {
            id: vec![n; 16],
            expires_at,
            ..Default::default()
        };
        let grant = |n: u8, ends_at: i64| Grant {
            id: vec![n; 16],
            ends_at,
            ..Default::default()
        };
        let tickets = [ticket(1, 1_000), ticket(2, 1_001), ticket(3, i64::MAX)];
        let grants = [grant(4, 0), grant(5, DAY_MS), grant(6, 2 * DAY_MS)];
        let all = tickets.iter().cloned().map(create);
        let state = state(all.chain(grants.iter().cloned().map(create)));
        let planned = expired(&state, DAY_MS - 1);
        assert_eq!((planned.steps.len(), planned.wake_at_ms), (0, Some(DAY_MS)));
        let planned = expired(&state, DAY_MS + 1_000);
        let changes: Vec<_> = planned.steps.iter().flat_map(|it| it.changes.clone()).collect();
        assert_eq!(changes, [delete(&tickets[0]), delete(&grants[1])]);
        assert_eq!(planned.wake_at_ms, Some(2 * DAY_MS));
        assert!(
            planned.steps.iter().all(|it| it.preconditions.len() == 1),
            "one that was made anew meanwhile stays"
        );
    }

    #[test]
    fn an_application_s_network_goes_with_its_last_service() {
        let network = |n: u8, stack: &str| Network {
            id: vec![n; 16],
            name: format!("n{n}"),
            stack: stack.into(),
            ..Default::default()
        };
        let member = NetworkMember {
            network_id: vec![1; 16],
            ..Default::default()
        };
        let spec = ServiceSpec {
            name: "shop_web".into(),
            networks: vec![member],
            ..Default::default()
        };
        let service = Service {
            id: vec![9; 16],
            versions: vec![ServiceVersion {
                number: 1,
                spec: Some(spec),
                created_at: 0,
            }],
            ..Default::default()
        };
        let networks = [network(1, "shop"), network(2, "shop"), network(3, "")].map(create);
        let state = state(networks.into_iter().chain([create(service)]));
        let changes: Vec<_> = unused_networks(&state)
            .steps
            .into_iter()
            .flat_map(|it| it.changes)
            .collect();
        assert_eq!(
            changes,
            [delete(&network(2, "shop"))],
            "the one that nobody is in"
        );
    }
}
