//! The part of a worker's session that concerns its copies of replicated volumes.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{
    CopyOrder, CopyOrders, CopyReport, CopyRole, CopyTransition, Node, NodeDescription, Volume,
};
use bulkhead_proto::{NodeId, limits, text};
use bulkhead_raft::state::State;
use bulkhead_replication::{Reporter, apply_report, order_for};
use prost::Message as _;

use crate::plan::AtomicChangeSet;
use crate::queries;
use crate::volumes::replicated;

/// Maximum size of a report, after its error has been shortened.
const MAX_REPORT_BYTES: usize = 16 << 10;
/// Size of the changed volumes at which a transaction takes no more reports.
const MAX_BATCH_BYTES: usize = 64 << 10;

/// The orders that a session has sent, and the reports that it has yet to commit.
#[derive(Default)]
pub(super) struct CopyChannel {
    sent: CopyOrders,
    /// The latest report about each volume in `sent`.
    reports: BTreeMap<Vec<u8>, CopyReport>,
}

impl CopyChannel {
    /// Returns the orders for `node` if they have changed. `state` must include the commit of its session.
    pub(super) fn next_orders(&mut self, state: &State, node: NodeId) -> Option<CopyOrders> {
        let record = state.node(node)?;
        let orders = state
            .users_of::<Volume>(record)
            .filter_map(|volume| order(state, volume, &record.id));
        let orders = CopyOrders {
            orders: orders.collect(),
        };
        (orders != self.sent).then(|| {
            self.sent.clone_from(&orders);
            orders
        })
    }

    /// Queues a report, unless it is too large or concerns a volume for which the worker has no order.
    pub(super) fn receive(&mut self, mut report: CopyReport) {
        report.error = report.error.chars().take(limits::MAX_REASON_CHARS).collect();
        let is_ordered = self
            .sent
            .orders
            .iter()
            .any(|order| order.volume_id == report.volume_id);
        if is_ordered && report.encoded_len() <= MAX_REPORT_BYTES {
            self.reports.insert(report.volume_id.clone(), report);
        }
    }

    pub(super) fn has_reports(&self) -> bool {
        !self.reports.is_empty()
    }

    /// Takes the reports for the next transaction, and returns them with its size. Drops those that change nothing.
    pub(super) fn take_reports(
        &mut self,
        state: &State,
        node: NodeId,
        now_ms: i64,
    ) -> (Vec<CopyReport>, usize) {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < MAX_BATCH_BYTES
            && let Some((_, report)) = self.reports.pop_first()
        {
            if let Some((_, new)) = apply(state, node, &report, now_ms) {
                bytes += new.encoded_len();
                batch.push(report);
            }
        }
        (batch, bytes)
    }
}

/// Returns a node's order. With the role `Former`, it detaches its copy and keeps it.
fn order(state: &State, volume: &Volume, node_id: &[u8]) -> Option<CopyOrder> {
    let mut order = order_for(volume, node_id)?;
    let is_set_aside = match order.role() {
        // A record stays `InSync` when both of its nodes die, and a former copy is then the last one.
        CopyRole::Obsolete => volume.replication.is_some() && !replicated::is_serving(state, volume),
        // The tunnel does not use the revoked key, so the primary could keep writing to this node.
        CopyRole::Secondary => replicated::is_quarantined(state, &volume.node_id),
        CopyRole::Primary | CopyRole::Former => false,
    };
    if is_set_aside {
        order.set_role(CopyRole::Former);
    }
    Some(order)
}

/// Plans to store the `reports` of `node`, which concern different volumes.
pub(super) fn plan(
    state: &State,
    node: NodeId,
    reports: &[CopyReport],
    actor: &str,
    now_ms: i64,
) -> Option<AtomicChangeSet> {
    let mut step = AtomicChangeSet::default();
    for (old, new) in reports
        .iter()
        .filter_map(|report| apply(state, node, report, now_ms))
    {
        step.append(replicated::store(state, old, new, actor));
    }
    step.if_any()
}

/// Returns a volume before and after `report`, if that changes it.
fn apply<'a>(
    state: &'a State,
    node: NodeId,
    report: &CopyReport,
    now_ms: i64,
) -> Option<(&'a Volume, Volume)> {
    let node = state.node(node).filter(|node| node.quarantined_at == 0)?;
    let old = state.by_id::<Volume>(&report.volume_id)?;
    // A node without an address can still claim.
    let ip = node.address.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    let reporter = Reporter {
        node_id: &node.id,
        tunnel_address: SocketAddr::new(ip, limits::REPLICATION_PORT),
    };
    let (mut new, mut report) = (old.clone(), report.clone());
    if report.transition() == CopyTransition::Recover && replicated::recovery_obstacle(state, old).is_some() {
        report.set_transition(CopyTransition::None);
    }
    apply_report(&mut new, reporter, &report, now_ms);
    (new != *old).then_some((old, new))
}

/// Whether a worker can replicate volumes, which feature version 1 cannot store.
#[derive(Default)]
pub(super) struct ReplicationSupport {
    is_able: bool,
    error: String,
}

impl ReplicationSupport {
    pub(super) fn of(reported: Option<&NodeDescription>) -> Self {
        reported.map_or_else(Self::default, |host| Self {
            is_able: host.can_replicate,
            error: text::printable(&host.replication_error)
                .chars()
                .take(limits::MAX_REASON_CHARS)
                .collect(),
        })
    }

    /// Returns `node` with this in its description, if it lacks it and the feature version allows it.
    pub(super) fn added_to(&self, state: &State, node: &Node) -> Option<Node> {
        let host = node.description.as_ref()?;
        let is_missing = (host.can_replicate, &host.replication_error) != (self.is_able, &self.error);
        (is_missing && GatedFeature::ReplicatedVolumes.is_enabled(queries::feature_version(state))).then(
            || Node {
                description: Some(NodeDescription {
                    can_replicate: self.is_able,
                    replication_error: self.error.clone(),
                    ..host.clone()
                }),
                ..node.clone()
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{
        CopyAttachment, CopyDisk, CopyObservation, FormerCopy, HeldVolume, NodeStatus, ReplicationState, Role,
    };

    use super::*;
    use crate::testing::objects::{apply_changes, node, state, state_at_version, volume};

    #[test]
    fn only_the_holder_gets_an_order_and_its_report_is_committed_once() {
        let mut state = state([
            node(1, "a", Role::Worker),
            node(2, "b", Role::Worker),
            volume(9, "data", 1),
        ]);
        let data = state.named::<Volume>("data").expect("created");
        let step = AtomicChangeSet::editing(data, |volume| bulkhead_replication::leader::start(volume, 5));
        apply_changes(&mut state, &[1; 16], step);
        let claim = CopyReport {
            volume_id: vec![9; 16],
            epoch: 5,
            transition: CopyTransition::Claim.into(),
            observation: Some(CopyObservation {
                attachment_id: vec![7; 8],
                disk: CopyDisk::UpToDate.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let [holder, other] = [1, 2].map(|id| NodeId::from_bytes([id; 16]));
        let mut channel = CopyChannel::default();
        assert_eq!(channel.next_orders(&state, other), None);
        channel.receive(claim.clone());
        assert!(!channel.has_reports());
        assert_eq!(
            plan(&state, other, std::slice::from_ref(&claim), "worker/2", 1),
            None
        );

        assert!(channel.next_orders(&state, holder).is_some());
        assert_eq!(channel.next_orders(&state, holder), None);
        channel.receive(claim.clone());
        let (reports, _) = channel.take_reports(&state, holder, 1);
        let step = plan(&state, holder, &reports, "worker/1", 1).expect("a claim");
        apply_changes(&mut state, &[2; 16], step);
        assert!(channel.next_orders(&state, holder).is_some());
        channel.receive(claim);
        assert_eq!(channel.take_reports(&state, holder, 1), (Vec::new(), 0));
    }

    #[test]
    fn restored_copies_do_not_recover_while_a_third_node_has_the_volume() {
        for (held_id, expected) in [(9, false), (8, true)] {
            let mut state = state([
                node(1, "a", Role::Worker),
                node(3, "c", Role::Worker),
                volume(9, "data", 1),
            ]);
            let mut step =
                AtomicChangeSet::editing(state.named::<Volume>("data").expect("created"), |volume| {
                    let record = volume.replication.get_or_insert_default();
                    record.set_state(ReplicationState::Joining);
                    record.session = 4;
                    record.offer = Some(CopyAttachment::default());
                });
            step.append(AtomicChangeSet::editing(
                state.by_id::<Node>(&[3; 16]).expect("created"),
                |node| {
                    node.unknown_volumes.push(HeldVolume {
                        id: vec![held_id; 16],
                        ..Default::default()
                    });
                },
            ));
            apply_changes(&mut state, &[1; 16], step);
            let recover = CopyReport {
                volume_id: vec![9; 16],
                transition: CopyTransition::Recover.into(),
                observation: Some(CopyObservation {
                    attachment_id: vec![7; 8],
                    tunnel_key_digest: vec![7; 32],
                    session: 4,
                    ..Default::default()
                }),
                ..Default::default()
            };
            let (_, new) = apply(&state, NodeId::from_bytes([1; 16]), &recover, 1).expect("a new status");
            assert_eq!(
                new.replication.expect("a record").primary_member.is_some(),
                expected
            );
        }
    }

    #[test]
    fn secondary_detaches_from_a_quarantined_primary() {
        for (quarantined_at, expected) in [(0, CopyRole::Secondary), (1, CopyRole::Former)] {
            let mut state = state([node(1, "a", Role::Worker), volume(9, "data", 1)]);
            let primary = state.by_id::<Node>(&[1; 16]).expect("created");
            let step = AtomicChangeSet::editing(primary, |node| {
                node.set_status(NodeStatus::Down);
                node.quarantined_at = quarantined_at;
            });
            if let Some(step) = step.if_any() {
                apply_changes(&mut state, &[1; 16], step);
            }
            let mut data = state.named::<Volume>("data").expect("created").clone();
            data.replication.get_or_insert_default().secondary_id = vec![2; 16];
            assert_eq!(order(&state, &data, &[2; 16]).expect("an order").role(), expected);
        }
    }

    #[test]
    fn support_is_stored_from_feature_version_2() {
        let support = ReplicationSupport {
            is_able: true,
            error: String::new(),
        };
        let node = Node {
            description: Some(NodeDescription::default()),
            ..Default::default()
        };
        assert_eq!(support.added_to(&state_at_version(1, []), &node), None);
        let able = support.added_to(&state([]), &node).expect("a change");
        assert_eq!(support.added_to(&state([]), &able), None);
    }

    #[test]
    fn former_copy_is_deleted_only_while_the_primary_serves() {
        for (status, expected) in [
            (NodeStatus::Ready, CopyRole::Obsolete),
            (NodeStatus::Down, CopyRole::Former),
        ] {
            let mut state = state([node(1, "a", Role::Worker), volume(9, "data", 1)]);
            let step = AtomicChangeSet::editing(state.by_id::<Node>(&[1; 16]).expect("created"), |node| {
                node.set_status(status);
                node.description.get_or_insert_default().can_replicate = true;
            });
            apply_changes(&mut state, &[1; 16], step);
            let mut data = state.named::<Volume>("data").expect("created").clone();
            data.former_copies.push(FormerCopy {
                node_id: vec![3; 16],
                epoch: 0,
            });
            let record = data.replication.get_or_insert_default();
            record.set_state(ReplicationState::InSync);
            record.primary_status.get_or_insert_default().is_serving = true;
            assert_eq!(order(&state, &data, &[3; 16]).expect("an order").role(), expected);
        }
    }
}
