//! Changes the size of a volume.
//!
//! `Volume.size_bytes` is the desired size, and `Volume.growth` is set until the volume's node has confirmed it. Heartbeats carry
//! the orders and the results, so a restart of either side needs no recovery. Until the confirmation, a request can be taken back.
//! The node may have carried it out by then, so the largest request counts toward the stack's limit.

use std::cmp::Reverse;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::mount::size_argument;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{Volume, VolumeGrowth, VolumeGrowthOrder, VolumeGrowthReport};
use bulkhead_proto::{Code, NodeId, limits};
use bulkhead_raft::state::State;
use tonic::Status;

use super::existing;
use crate::plan::AtomicChangeSet;
use crate::queries;

/// Returns the most disk space that `volume` may occupy.
pub(crate) fn reserved_bytes(volume: &Volume) -> u64 {
    let largest = volume.growth.as_ref().map_or(0, |growth| growth.largest_bytes);
    largest.max(volume.size_bytes)
}

/// Plans to give `volume` a size. Repeating a request that has failed makes the node try again at once.
pub(crate) fn request(
    state: &State,
    volume: &Volume,
    size_bytes: u64,
    now_ms: i64,
) -> Result<AtomicChangeSet, Status> {
    let name = &existing(state, &volume.id)?.name;
    if size_bytes == volume.size_bytes && order(volume).is_none() {
        return Ok(AtomicChangeSet::default());
    }
    let from_bytes = match &volume.growth {
        Some(growth) => growth.from_bytes,
        None if has_file(volume) => volume.size_bytes,
        None => 0,
    };
    let copy = format!(
        "stop its services, run `bulkhead volume export {name} > FILE`, and then `bulkhead volume import {name} --replace --size {} < FILE`",
        size_argument(size_bytes)
    );
    if volume.size_bytes == 0 {
        return Err(Code::Invalid.to_status(
            "it was created without a size, and only a copy can have one",
            copy,
        ));
    }
    if size_bytes < from_bytes.max(1) {
        let size = size_argument(from_bytes);
        return Err(Code::Invalid.to_status(
            format!("it has a size of {size}, and cannot shrink"),
            format!("specify at least {size}; or {copy}"),
        ));
    }
    GatedFeature::VolumeSizes.require(queries::feature_version(state))?;
    if !volume.replaces.is_empty() || existing(state, &volume.replacement).is_ok() {
        return Err(Code::InUse.to_status(
            "it is being moved or restored",
            "repeat the command when that has ended",
        ));
    }
    // The secondary grows first and never shrinks, so its space would no longer count toward the stack's limit.
    if size_bytes < volume.size_bytes && may_secondary_be_growing(state, volume) {
        return Err(Code::InUse.to_status(
            "its second copy may already have the larger size",
            "keep that size; the growth of a replicated volume can be withdrawn only after it has failed",
        ));
    }
    let earlier = volume.growth.as_ref().map_or(0, |growth| growth.requested_at);
    let growth = VolumeGrowth {
        requested_at: now_ms.max(earlier.saturating_add(1)),
        from_bytes,
        largest_bytes: reserved_bytes(volume).max(size_bytes),
        ..VolumeGrowth::default()
    };
    Ok(AtomicChangeSet::editing(volume, |volume| {
        volume.size_bytes = size_bytes;
        volume.growth = (!volume.node_id.is_empty()).then_some(growth);
    }))
}

fn may_secondary_be_growing(state: &State, volume: &Volume) -> bool {
    let (Some(growth), Some(record)) = (&volume.growth, &volume.replication) else {
        return false;
    };
    growth.error.is_empty()
        && record
            .secondary_status
            .as_ref()
            .is_some_and(|status| status.error.is_empty())
        && super::replicated::is_up(state.unrestricted(), &record.secondary_id)
}

/// Returns whether the node of `volume` must have its file. That of a replicated volume is created before the first task.
fn has_file(volume: &Volume) -> bool {
    volume.has_data
        || volume
            .replication
            .as_deref()
            .is_some_and(|record| !record.may_adopt)
}

/// Returns what the node of `volume` must do. A volume without data may not exist there yet, so its growth waits.
fn order(volume: &Volume) -> Option<VolumeGrowthOrder> {
    let growth = volume
        .growth
        .as_ref()
        .filter(|_| has_file(volume) && !volume.removing && bulkhead_replication::may_grow(volume))?;
    Some(VolumeGrowthOrder {
        volume_id: volume.id.clone(),
        requested_at: growth.requested_at,
        size_bytes: volume.size_bytes,
    })
}

/// Returns the orders for `node`. Those without a result come first, so that failures cannot displace them.
pub(crate) fn orders(state: &State, node: NodeId) -> Vec<VolumeGrowthOrder> {
    let growing =
        queries::volumes_of(state, node).filter_map(|volume| Some((volume.growth.as_ref()?, order(volume)?)));
    let mut growing = Vec::from_iter(growing);
    growing.sort_by_key(|(growth, _)| (!growth.error.is_empty(), Reverse(growth.requested_at)));
    growing.truncate(limits::MAX_GROWING_VOLUMES);
    growing.into_iter().map(|(_, order)| order).collect()
}

/// Plans to store what `node` reports about the current orders for its own volumes.
pub(crate) fn record(state: &State, node: NodeId, reports: &[VolumeGrowthReport]) -> Option<AtomicChangeSet> {
    if reports.is_empty() || reports.len() > limits::MAX_GROWING_VOLUMES {
        return None;
    }
    let mut step = AtomicChangeSet::default();
    for volume in queries::volumes_of(state, node) {
        let Some(order) = order(volume) else { continue };
        let Some(report) = reports
            .iter()
            .find(|report| report.order.as_ref() == Some(&order))
        else {
            continue;
        };
        let mut new = volume.clone();
        if report.size_bytes >= volume.size_bytes {
            new.size_bytes = report.size_bytes.min(reserved_bytes(volume));
            new.growth = None;
        } else if let Some(growth) = &mut new.growth {
            growth.error = printable(&report.error)
                .chars()
                .take(limits::MAX_GROWTH_ERROR_CHARS)
                .collect();
            growth.waits_for_tasks = report.waits_for_tasks;
        }
        if new != *volume {
            step.append(AtomicChangeSet::replacing(volume, new));
        }
    }
    step.if_any()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Role;

    use super::*;
    use crate::testing::objects::{apply_changes, assert_error, node, state_at_version, volume};

    const GIB: u64 = 1 << 30;

    fn data(state: &State) -> &Volume {
        state.named::<Volume>("data").expect("the volume exists")
    }

    fn commit(state: &mut State, step: AtomicChangeSet) {
        let request = u128::from(state.index() + 1_000).to_le_bytes();
        apply_changes(state, &request, step);
    }

    fn cluster(feature_version: u32, size_bytes: u64) -> State {
        let objects = [
            node(4, "here", Role::Worker),
            node(5, "there", Role::Worker),
            volume(20, "data", 4),
        ];
        let mut state = state_at_version(feature_version, objects);
        let used = AtomicChangeSet::editing(data(&state), |volume| {
            volume.has_data = true;
            volume.size_bytes = size_bytes;
        });
        commit(&mut state, used);
        state
    }

    /// Requests a size at a time that never advances, and returns the report of its success.
    fn resize(state: &mut State, size_bytes: u64) -> VolumeGrowthReport {
        let step = request(state, data(state), size_bytes, 7).expect("the size is allowed");
        commit(state, step);
        VolumeGrowthReport {
            order: orders(state, NodeId::from_bytes([4; 16])).pop(),
            size_bytes,
            ..Default::default()
        }
    }

    fn is_recorded(state: &mut State, node: u8, report: &VolumeGrowthReport) -> bool {
        let Some(step) = record(
            state,
            NodeId::from_bytes([node; 16]),
            std::slice::from_ref(report),
        ) else {
            return false;
        };
        commit(state, step);
        true
    }

    #[test]
    fn growth_ends_only_when_its_own_node_confirms_the_latest_request() {
        let mut state = cluster(2, GIB);
        let outdated = resize(&mut state, 2 * GIB);
        let done = resize(&mut state, 2 * GIB);
        assert!(!is_recorded(&mut state, 4, &outdated) && !is_recorded(&mut state, 5, &done));
        let failed = VolumeGrowthReport {
            size_bytes: 0,
            error: "full".into(),
            ..done.clone()
        };
        assert!(is_recorded(&mut state, 4, &failed));
        assert!(!is_recorded(&mut state, 4, &failed), "a repetition is not stored");
        assert!(data(&state).growth.is_some());
        assert!(is_recorded(&mut state, 4, &done));
        assert_eq!((data(&state).size_bytes, &data(&state).growth), (2 * GIB, &None));
    }

    #[test]
    fn request_that_is_taken_back_counts_until_the_node_reports_the_real_size() {
        for (size_bytes, expected) in [(GIB, GIB), (9 * GIB, 9 * GIB), (u64::MAX, 9 * GIB)] {
            let mut state = cluster(2, GIB);
            resize(&mut state, 9 * GIB);
            let report = VolumeGrowthReport {
                size_bytes,
                ..resize(&mut state, GIB)
            };
            assert_eq!(reserved_bytes(data(&state)), 9 * GIB);
            assert!(is_recorded(&mut state, 4, &report));
            assert_eq!(reserved_bytes(data(&state)), expected);
        }
    }

    #[test]
    fn impossible_size_is_rejected_with_the_way_to_get_it() {
        for (version, from, code, message, hint) in [
            (2, 3 * GIB, Code::Invalid, "cannot shrink", "--replace --size 2g"),
            (2, 0, Code::Invalid, "without a size", "--replace --size 2g"),
            (1, GIB, Code::Unsupported, "resizing", "--feature-version 2"),
        ] {
            let state = cluster(version, from);
            let status = request(&state, data(&state), 2 * GIB, 7).expect_err(message);
            assert_error(&status, code, message, hint);
        }
    }
}
