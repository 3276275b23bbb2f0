//! The transitions that workers request. A report is untrusted input, and may be delayed or repeated.

use std::net::SocketAddr;

use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::wire::{
    CopyAttachment, CopyDisk, CopyHealth, CopyObservation, CopyReport, CopyRole, CopyStatus,
    CopyTransition as Transition, Replication, ReplicationRequest as Request, ReplicationState as State,
    Volume, VolumeMove,
};
use bulkhead_proto::{limits, text};

use crate::record::{
    advance, delete_record, deletion_epoch, has_all_writes, is_consistent, is_member, is_mirrored,
    is_restored, is_sealed, may_be_superseded, may_decline_recovery, replace_secondary, role_of,
};

const ATTACHMENT_ID_BYTES: usize = 8;
const KEY_DIGEST_BYTES: usize = 32;
/// The granularity of the stored progress. Each step is a write to the Raft log.
const PERCENT_STEP: u32 = 10;
/// Time without a failure after which the earlier failures of a disk no longer count.
const DISK_FAILURE_WINDOW_MS: i64 = 3_600_000;

/// The authenticated sender of a report.
#[derive(Debug, Clone, Copy)]
pub struct Reporter<'a> {
    /// The id in its certificate.
    pub node_id: &'a [u8],
    /// The address at which other nodes reach its tunnel.
    pub tunnel_address: SocketAddr,
}

/// Stores the status in `report`, and makes the transition that it requests if the record allows it. A claim can change
/// `Volume.node_id`. A report from another epoch, or from a node without a copy, changes nothing.
pub fn apply_report(volume: &mut Volume, reporter: Reporter<'_>, report: &CopyReport, now_ms: i64) {
    let node_id = reporter.node_id;
    let (Some(role), Some(copy)) = (role_of(volume, node_id), &report.observation) else {
        return;
    };
    let Some(record) = volume
        .replication
        .as_deref()
        .filter(|_| role != CopyRole::Obsolete)
    else {
        if report.transition() == Transition::Deleted && deletion_epoch(volume, node_id) == Some(report.epoch)
        {
            volume.former_copies.retain(|former| former.node_id != node_id);
        }
        return;
    };
    if report.epoch != record.epoch && !is_injected(Bug::IgnoresReportEpoch) {
        return;
    }
    if is_allowed(
        record,
        role,
        record.forced_id == node_id,
        report.transition(),
        copy,
    ) {
        make_transition(volume, reporter, report.transition(), copy);
    }
    if let (Some(role), Some(record)) = (role_of(volume, node_id), volume.replication.as_deref_mut()) {
        store_status(record, role, copy, &report.error, now_ms);
    }
}

fn is_allowed(
    record: &Replication,
    role: CopyRole,
    is_forced: bool,
    transition: Transition,
    copy: &CopyObservation,
) -> bool {
    let (state, request) = (record.state(), record.request());
    let is_primary = role == CopyRole::Primary;
    let is_attached = copy.attachment_id.len() == ATTACHMENT_ID_BYTES;
    let is_reachable = is_attached && copy.tunnel_key_digest.len() == KEY_DIGEST_BYTES;
    let is_complete = has_all_writes(record, role, copy);
    let is_serving = is_primary && is_complete && is_serving(record, role, copy);
    let can_pair = is_primary && is_reachable && is_sealed(copy) && record.offer.is_some();
    match transition {
        Transition::None => false,
        Transition::Deleted => is_primary && request == Request::Dissolve,
        Transition::Decline => is_forced || may_decline_recovery(record, role, copy),
        Transition::Claim if is_forced => is_attached && is_sealed(copy) && is_consistent(copy),
        _ if [Request::Force, Request::Dissolve].contains(&request) => false,
        Transition::Claim => {
            let is_asked = if is_primary {
                state == State::Alone || request == Request::Alone
            } else {
                request == Request::Failover || is_injected(Bug::AcceptsUnaskedClaim)
            };
            is_asked && is_attached && is_sealed(copy) && is_complete
        }
        Transition::Offer => {
            let is_target = request == Request::Offer && copy.disk() == CopyDisk::Inconsistent;
            role == CopyRole::Secondary
                && is_reachable
                && !copy.is_promoted
                && (state != State::Alone || is_target)
        }
        Transition::Join => state == State::Alone && can_pair && is_serving,
        Transition::Recover if may_be_superseded(record, copy) => false,
        Transition::Recover => {
            state != State::Alone && can_pair && !copy.is_promoted && request != Request::Failover
        }
        Transition::Synced => {
            state == State::Joining && is_serving && copy.session == record.session && is_mirrored(copy)
        }
        Transition::PeerLost => {
            state != State::Alone
                && is_primary
                && is_complete
                && ![Request::Alone, Request::Failover].contains(&request)
        }
        Transition::Demoted => is_primary && request == Request::Handover && !copy.is_promoted,
    }
}

fn make_transition(
    volume: &mut Volume,
    reporter: Reporter<'_>,
    transition: Transition,
    copy: &CopyObservation,
) {
    let Some(record) = volume.replication.as_deref_mut() else {
        return;
    };
    let attachment = || CopyAttachment {
        id: copy.attachment_id.clone(),
        tunnel_key_digest: copy.tunnel_key_digest.clone(),
        tunnel_address: reporter.tunnel_address.to_string(),
    };
    match transition {
        Transition::None => {}
        Transition::Claim => claim(volume, reporter.node_id, copy),
        // The epoch stays, so that a secondary cannot keep invalidating the primary's claim.
        Transition::Offer => {
            record.offer = Some(attachment());
            if is_restored(record) {
                record.session = copy.session;
            }
        }
        Transition::Join | Transition::Recover => {
            record.primary_member = Some(attachment());
            record.secondary_member = record.offer.take();
            let is_recovery = transition == Transition::Recover;
            advance(
                record,
                if is_recovery {
                    Request::Recover
                } else {
                    Request::None
                },
            );
            record.set_state(State::Joining);
            record.session = record.epoch;
            record.may_adopt = false;
            record.needs_full_copy &= is_recovery;
            record
                .secondary_status
                .get_or_insert_default()
                .set_health(CopyHealth::Syncing);
        }
        Transition::Synced => {
            advance(record, Request::None);
            record.set_state(State::InSync);
            record.awaits_first_sync = false;
            record.needs_full_copy = false;
            record
                .secondary_status
                .get_or_insert_default()
                .set_health(CopyHealth::UpToDate);
        }
        Transition::PeerLost => {
            // The primary has not sealed yet, so DRBD has rejected the peer. Only one side notices that.
            record.needs_full_copy |= record.state() == State::Joining && is_sealed(copy);
            advance(record, Request::Alone);
        }
        Transition::Demoted => advance(record, Request::Failover),
        Transition::Decline if record.request() == Request::Recover => end_session(record),
        Transition::Decline => {
            advance(record, Request::None);
            if let Some(forced) = &mut volume.r#move {
                forced.error = "the node has no consistent copy of the volume".to_owned();
                forced.retry_at = VolumeMove::NEVER;
            }
        }
        Transition::Deleted => delete_record(volume),
    }
}

/// Makes `node_id` the primary and the only member. A replaced primary becomes the secondary.
fn claim(volume: &mut Volume, node_id: &[u8], copy: &CopyObservation) {
    let Some(record) = volume.replication.as_deref_mut() else {
        return;
    };
    if record.request() == Request::Force {
        record.needs_full_copy = true;
        // The consent covers one claim.
        volume.r#move = None;
    }
    if record.secondary_id == node_id {
        std::mem::swap(&mut volume.node_id, &mut record.secondary_id);
        std::mem::swap(&mut record.primary_status, &mut record.secondary_status);
    } else if volume.node_id != node_id {
        let replaced = std::mem::replace(&mut volume.node_id, node_id.to_vec());
        replace_secondary(record, &mut volume.former_copies, replaced);
        volume.former_copies.retain(|former| former.node_id != node_id);
    }
    volume.is_lost = false;
    end_session(record);
    record.may_adopt = false;
    record.primary_member = Some(CopyAttachment {
        id: copy.attachment_id.clone(),
        ..CopyAttachment::default()
    });
}

/// Starts an epoch in the state `Alone`, without members.
fn end_session(record: &mut Replication) {
    advance(record, Request::None);
    record.set_state(State::Alone);
    record.session = 0;
    record.primary_member = None;
    record.secondary_member = None;
    if let Some(status) = &mut record.secondary_status {
        status.set_health(CopyHealth::NoMember);
        status.is_serving = false;
        status.synced_percent = 0;
    }
}

fn is_serving(record: &Replication, role: CopyRole, copy: &CopyObservation) -> bool {
    is_member(record, role, copy) && copy.is_promoted && !copy.is_frozen
}

fn store_status(record: &mut Replication, role: CopyRole, copy: &CopyObservation, error: &str, now_ms: i64) {
    let health =
        if copy.disk() == CopyDisk::Failed || (copy.is_disk_hung && !is_injected(Bug::IgnoresHungDisk)) {
            CopyHealth::DiskFailed
        } else if !copy.has_metadata {
            CopyHealth::Missing
        } else if !is_member(record, role, copy) {
            CopyHealth::NoMember
        } else if copy.disk() == CopyDisk::UpToDate {
            CopyHealth::UpToDate
        } else {
            CopyHealth::Syncing
        };
    let is_serving = is_serving(record, role, copy);
    let status = match role {
        CopyRole::Primary => record.primary_status.get_or_insert_default(),
        CopyRole::Secondary => record.secondary_status.get_or_insert_default(),
        CopyRole::Former | CopyRole::Obsolete => return,
    };
    let failed_since = match status.failed_since {
        _ if error.is_empty() && health != CopyHealth::DiskFailed => 0,
        0 => now_ms,
        since => since,
    };
    if health == CopyHealth::DiskFailed && status.failed_since == 0 && now_ms > status.disk_failed_at {
        status.disk_failures = recent_disk_failures(status, now_ms).saturating_add(1);
        status.disk_failed_at = now_ms;
    }
    *status = CopyStatus {
        health: health.into(),
        is_serving,
        synced_percent: copy.synced_percent.min(100) / PERCENT_STEP * PERCENT_STEP,
        size_bytes: copy.size_bytes,
        error: text::printable(error)
            .chars()
            .take(limits::MAX_REASON_CHARS)
            .collect(),
        failed_since,
        ..*status
    };
}

/// Returns how often the disk of a copy has failed since it last worked for an hour.
pub fn recent_disk_failures(status: &CopyStatus, now_ms: i64) -> u32 {
    let is_recent = now_ms.saturating_sub(status.disk_failed_at) < DISK_FAILURE_WINDOW_MS;
    if is_recent { status.disk_failures } else { 0 }
}
