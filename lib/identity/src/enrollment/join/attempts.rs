//! A joining node keeps its key, its request and the request's id between attempts, so that a retry counts as
//! the same node.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use bulkhead_platform::sync::lock;
use bulkhead_proto::RequestId;
use bulkhead_proto::wire::JoinRequest;
use prost::Message;
use sha2::{Digest as _, Sha256};
use zeroize::{ZeroizeOnDrop, Zeroizing};

use super::JoinOptions;
use crate::PrivateKey;
use crate::key_file;
use bulkhead_platform::environment::{SystemEntropy, random};

/// The key and request id of the last join attempt, reused by the next attempt with the same parameters.
///
/// A process keeps this for its lifetime. It is on disk only while approval is pending, so a restart at any
/// other time makes the next attempt a different node.
#[derive(Debug, Default)]
pub struct JoinAttemptStore {
    last: Mutex<Option<JoinAttempt>>,
    file: Option<PathBuf>,
    pending: Option<JoinRequest>,
}

/// The key and request id with which a node tries to join.
#[derive(Debug, Clone)]
pub(super) struct JoinAttempt {
    /// The digest of the join parameters, used to recognize a repeated attempt.
    request_digest: [u8; 32],
    pub(super) key: PrivateKey,
    pub(super) request_id: RequestId,
}

impl JoinAttemptStore {
    /// Creates the tracker of join attempts for a daemon. A join that awaits approval is stored
    /// in `file`, which only its owner can read. If `file` exists and is readable, the stored join is resumed
    /// ([`JoinAttemptStore::pending`]).
    pub fn persistent(file: &Path) -> Self {
        let found = read(file).unwrap_or_else(|reason| {
            tracing::warn!(file = %file.display(), reason, "cannot resume an earlier join that was awaiting approval");
            None
        });
        let (pending, attempt) = found.unzip();
        Self {
            last: Mutex::new(attempt),
            file: Some(file.to_owned()),
            pending,
        }
    }

    /// Returns the join request that was waiting for an administrator's approval when this process restarted.
    /// Returns `None` once that join has succeeded or failed.
    pub fn pending(&self) -> Option<JoinRequest> {
        self.last().as_ref().and(self.pending.clone())
    }

    /// Returns the last join attempt if it had the same parameters, otherwise a new one. Returns `None` if the random
    /// number generator fails.
    pub(super) fn attempt_for(&self, request: &JoinOptions) -> Option<JoinAttempt> {
        let digest = digest_request(&to_join_request(request));
        let mut last = self.last();
        if last
            .as_ref()
            .is_none_or(|attempt| attempt.request_digest != digest)
        {
            *last = JoinAttempt::new(digest);
        }
        last.clone()
    }

    /// Writes the last join attempt to disk, because the wait for approval may outlast this process.
    pub(super) fn persist(&self, request: &JoinOptions) {
        let last = self.last();
        let (Some(file), Some(attempt)) = (&self.file, last.as_ref()) else {
            return;
        };
        let stored = PersistedJoinAttempt {
            join_request: Some(to_join_request(request)),
            key: attempt.key.pkcs8().to_vec(),
            request_id: attempt.request_id.to_wire(),
        };
        if let Err(error) = key_file::replace(file, &Zeroizing::new(stored.encode_to_vec())) {
            // The wait continues for as long as this process runs.
            tracing::warn!(file = %file.display(), %error, "cannot save the pending join request; if this node restarts before approval, it must join \
                 again");
        }
    }

    /// Discards the stored join attempt, so that the next join registers a new node. Call this once the
    /// node's key file is on disk, or once the cluster has permanently rejected the node's key.
    ///
    /// The file is overwritten before it is removed, because with autolock no manager key may remain on disk
    /// in plaintext.
    pub fn forget(&self) {
        *self.last() = None;
        if let Some(file) = &self.file
            && let Err(error) = key_file::erase(file)
        {
            tracing::warn!(file = %file.display(), %error, "the node has joined, but the file that stored its pending join request could not be \
                 removed");
        }
    }

    fn last(&self) -> MutexGuard<'_, Option<JoinAttempt>> {
        lock(&self.last)
    }
}

impl JoinAttempt {
    fn new(wish: [u8; 32]) -> Option<Self> {
        Some(Self {
            request_digest: wish,
            key: PrivateKey::generate().ok()?,
            request_id: RequestId::from_bytes(random(&SystemEntropy).ok()?),
        })
    }
}

/// Converts the join options to the equivalent local API request.
fn to_join_request(request: &JoinOptions) -> JoinRequest {
    JoinRequest {
        join_token: request.join_token.to_text().to_string(),
        addresses: request.addresses.clone(),
        listen: request.listen.clone(),
        advertise: request.advertise.clone(),
        name: request.name.clone(),
        require_name: request.require_name,
        accepts_restores: request.accepts_restores,
    }
}

/// Returns a digest of the join parameters that affect the new node, to recognize a repeated join attempt.
fn digest_request(join_request: &JoinRequest) -> [u8; 32] {
    let mut digest = Sha256::new();
    for part in [
        join_request.join_token.trim(),
        &join_request.advertise,
        &join_request.name,
    ] {
        digest.update((part.len() as u64).to_be_bytes());
        digest.update(part);
    }
    digest.finalize().into()
}

#[derive(Message, ZeroizeOnDrop)]
#[prost(skip_debug)]
struct PersistedJoinAttempt {
    #[prost(message, optional, tag = "1")]
    #[zeroize(skip)]
    join_request: Option<JoinRequest>,
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    request_id: Vec<u8>,
}

fn read(file: &Path) -> Result<Option<(JoinRequest, JoinAttempt)>, &'static str> {
    let bytes = match key_file::read(file) {
        Ok(bytes) => bytes,
        Err(key_file::KeyFileError::Missing(_)) => return Ok(None),
        Err(_) => return Err("the file cannot be read, or other users can read it"),
    };
    let mut stored = PersistedJoinAttempt::decode(bytes.as_slice()).map_err(|_| "the file is corrupt")?;
    let join_request = stored
        .join_request
        .take()
        .ok_or("the file holds no join request")?;
    let attempt = JoinAttempt {
        request_digest: digest_request(&join_request),
        key: PrivateKey::from_pkcs8(&stored.key).map_err(|_| "its private key is not valid")?,
        request_id: stored.request_id[..]
            .try_into()
            .map_err(|_| "the request id in the file is malformed")?,
    };
    Ok(Some((join_request, attempt)))
}
