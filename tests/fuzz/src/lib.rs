//! Fuzz targets for every parser of untrusted input. No input may cause a panic, a hang or unbounded memory
//! use, and accepted input must survive a round trip.
//!
//! `make test-full ONLY=fuzz` runs them with coverage guidance. `random_input.rs` runs them with random and mutated
//! input in every test run.

mod encoded;
mod ingress;
mod launcher;
#[cfg(test)]
mod random_input;
mod text;
mod trust;

use bulkhead_raft::encryption::{EncryptedFrame, RaftStoreFileKind};
use bulkhead_raft::state::{SnapshotDecoder, State, chunks};

/// A fuzz target.
#[derive(Debug)]
pub struct FuzzTarget {
    /// The name that `FUZZ_TARGET` selects.
    pub name: &'static str,
    /// The function that parses one fuzz input. A panic in it indicates a bug.
    pub run: fn(&[u8]),
    /// Whether the input is text, in which case mutations stay within ASCII.
    pub text: bool,
    /// The number of inputs of each kind in a normal test run.
    pub cases: u32,
    /// Returns the seed corpus: valid or nearly valid inputs.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

const fn target(name: &'static str, text: bool, run: fn(&[u8]), seeds: fn() -> Vec<Vec<u8>>) -> FuzzTarget {
    FuzzTarget {
        name,
        run,
        text,
        cases: 2_000,
        seeds,
    }
}

/// Returns a target that starts a proxy for each input, and therefore gets fewer of them.
const fn slow(target: FuzzTarget) -> FuzzTarget {
    FuzzTarget { cases: 100, ..target }
}

/// All fuzz targets.
pub const TARGETS: &[FuzzTarget] = &[
    target("token", true, text::join_token, text::join_tokens),
    target("unlock-key", true, text::unlock_key, text::unlock_keys),
    target("recovery-key", true, text::recovery_key, text::recovery_keys),
    target("ids", true, text::ids, text::all_ids),
    target("audit-head", true, text::audit_head, text::audit_heads),
    target("url", true, text::url, text::urls),
    target("constraint", true, text::constraint, text::constraints),
    target("quantity", true, text::quantity, text::quantities),
    target("scenario", true, text::scenario, text::scenarios),
    target("pem", true, text::pem, text::pems),
    target("manifest", true, text::manifest, text::manifests),
    target("launcher-request", true, launcher::request, launcher::requests),
    target(
        "launcher-fields",
        false,
        launcher::edited_request,
        launcher::edits,
    ),
    target("trust-metadata", true, trust::metadata, trust::metadata_files),
    target("trust-change", true, trust::signed_change, trust::changes),
    target("trust-definition", false, trust::definition, trust::definitions),
    target("trust-cosign", true, trust::cosign_signature, trust::cosign_files),
    target("csr", false, encoded::csr, encoded::csrs),
    target("certificate", false, encoded::certificate, encoded::certificates),
    target("bundle", false, encoded::bundle, encoded::bundles),
    target("key-file", false, encoded::key_file, encoded::key_files),
    target("backup", false, encoded::backup, encoded::backups),
    target("request", false, encoded::request, encoded::requests),
    target("spec", false, encoded::spec, encoded::specs),
    target("enrollment", false, encoded::enrollment, encoded::enrollments),
    target("reports", false, encoded::reports, encoded::all_reports),
    target("layer", false, encoded::layer, encoded::layers),
    target("task-log", false, encoded::task_log, encoded::task_logs),
    target("log-frame", false, log_frame, log_frames),
    target("snapshot", false, snapshot, snapshots),
    target("transaction", false, transaction, encoded::transactions),
    target("raft-message", false, raft_message, encoded::raft_messages),
    target("site-route", true, ingress::route, ingress::routes),
    target("site-hello", false, ingress::client_hello, ingress::client_hellos),
    slow(target(
        "site-http1",
        true,
        ingress::http1,
        ingress::http1_requests,
    )),
    slow(target(
        "site-http2",
        false,
        ingress::http2,
        ingress::http2_instructions,
    )),
];

fn log_frame(bytes: &[u8]) {
    let _result = EncryptedFrame::read(RaftStoreFileKind::Log, bytes);
}

fn log_frames() -> Vec<Vec<u8>> {
    let header = [&3_u32.to_le_bytes()[..], &[1; 48]].concat();
    vec![[header, vec![5; 3 + 16]].concat()]
}

/// Decodes a state snapshot. The first byte is the length of the header.
fn snapshot(bytes: &[u8]) {
    let Some((length, rest)) = bytes.split_first() else {
        return;
    };
    let (header, rest) = rest.split_at(usize::from(*length).min(rest.len()));
    let Ok(mut decoder) = SnapshotDecoder::new(header) else {
        return;
    };
    if rest
        .chunks(1 << 10)
        .try_for_each(|chunk| decoder.push(chunk))
        .is_ok()
    {
        // The digest matched, so the decoded state must encode again.
        if let Ok(state) = decoder.finish() {
            assert!(chunks(&state).count() > 0);
        }
    }
}

fn snapshots() -> Vec<Vec<u8>> {
    let parts: Vec<Vec<u8>> = chunks(&State::default()).collect();
    let length = u8::try_from(parts[0].len()).expect("a short header");
    vec![[vec![length], parts.concat()].concat()]
}

fn transaction(bytes: &[u8]) {
    // Two replicas that apply the same bytes must reach the same state.
    let run = || {
        let mut state = State::default();
        let applied = state
            .apply(1, 1, bytes)
            .map(drop)
            .map_err(|error| error.to_string());
        (applied, state.digest())
    };
    assert_eq!(run(), run());
}

fn raft_message(bytes: &[u8]) {
    bulkhead_raft::transport::read_every_message(bytes);
}
