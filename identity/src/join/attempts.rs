//! A joining node keeps its key, its request and the request's id between attempts, so that a retry counts as
//! the same node.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bulkhead_proto::wire::JoinRequest;
use bulkhead_proto::{RequestId, Role};
use prost::Message;
use sha2::{Digest as _, Sha256};
use zeroize::{ZeroizeOnDrop, Zeroizing};

use super::Enrolment;
use crate::Key;
use crate::seam::{SystemEntropy, random};
use crate::store;

/// The key and the request id of the last join, for the next one that asks for the same.
///
/// A program holds it for its life. On disk it is only while an operator is waited for: a program that ended at another
/// time in between counts as another node.
#[derive(Debug, Default)]
pub struct Attempts {
    last: Mutex<Option<Attempt>>,
    file: Option<PathBuf>,
    pending: Option<JoinRequest>,
}

/// As whom a joiner asks.
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    /// The digest of what was asked for.
    wish: [u8; 32],
    pub(super) key: Key,
    pub(super) request_id: RequestId,
}

impl Attempts {
    /// Those of a program of this role, which keeps a wait for approval in this file, for its owner alone. A file that
    /// an earlier life left is gone on with ([`Attempts::pending`]); one that cannot be read counts as none.
    pub fn kept(file: &Path, role: Role) -> Self {
        let found = read(file, role).unwrap_or_else(|reason| {
            tracing::warn!(file = %file.display(), reason, "an earlier wait for approval is lost");
            None
        });
        let (pending, attempt) = found.unzip();
        Self {
            last: Mutex::new(attempt),
            file: Some(file.to_owned()),
            pending,
        }
    }

    /// What an earlier life of this program waited for, until that ended one way or the other.
    pub fn pending(&self) -> Option<JoinRequest> {
        self.last().as_ref().and(self.pending.clone())
    }

    /// The attempt of the last call where that asked for the same, else a new one; none where the system gives no random bytes.
    pub(super) fn of(&self, request: &Enrolment) -> Option<Attempt> {
        let wish = wish(request.role, &order(request));
        let mut last = self.last();
        if last.as_ref().is_none_or(|attempt| attempt.wish != wish) {
            *last = Attempt::new(wish);
        }
        last.clone()
    }

    /// Puts the last attempt on disk, since it may be waited for longer than this program lives.
    pub(super) fn keep(&self, request: &Enrolment) {
        let last = self.last();
        let (Some(file), Some(attempt)) = (&self.file, last.as_ref()) else {
            return;
        };
        let kept = Kept {
            order: Some(order(request)),
            key: attempt.key.pkcs8().to_vec(),
            request_id: attempt.request_id.to_wire(),
        };
        if let Err(error) = store::replace(file, &Zeroizing::new(kept.encode_to_vec())) {
            // It waits all the same, for as long as it runs.
            tracing::warn!(file = %file.display(), %error, "a restart of this program would end its wait for approval");
        }
    }

    /// The node is in and its key file is on disk, or its key was refused for good: whoever joins next is another one.
    ///
    /// What is on disk is written over before it goes: under autolock no key of a manager stays in the clear.
    pub fn forget(&self) {
        *self.last() = None;
        if let Some(file) = &self.file
            && let Err(error) = store::erase(file)
        {
            tracing::warn!(file = %file.display(), %error, "the file of a finished join could not be removed");
        }
    }

    fn last(&self) -> MutexGuard<'_, Option<Attempt>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Attempt {
    fn new(wish: [u8; 32]) -> Option<Self> {
        Some(Self {
            wish,
            key: Key::generate().ok()?,
            request_id: RequestId::from_bytes(random(&SystemEntropy).ok()?),
        })
    }
}

/// What a join asks for, as a program is told to join.
fn order(request: &Enrolment) -> JoinRequest {
    JoinRequest {
        ticket: request.ticket.to_text().to_string(),
        addresses: request.addresses.clone(),
        listen: request.listen.clone(),
        advertise: request.advertise.clone(),
        name: request.name.clone(),
        require_name: request.require_name,
    }
}

/// The digest of all that the node's record is made from.
fn wish(role: Role, order: &JoinRequest) -> [u8; 32] {
    let mut digest = Sha256::new();
    let role = role.as_str();
    for part in [order.ticket.trim(), role, &order.advertise, &order.name] {
        digest.update((part.len() as u64).to_be_bytes());
        digest.update(part);
    }
    digest.finalize().into()
}

#[derive(Message, ZeroizeOnDrop)]
#[prost(skip_debug)]
struct Kept {
    #[prost(message, optional, tag = "1")]
    #[zeroize(skip)]
    order: Option<JoinRequest>,
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    request_id: Vec<u8>,
}

fn read(file: &Path, role: Role) -> Result<Option<(JoinRequest, Attempt)>, &'static str> {
    let bytes = match store::read(file) {
        Ok(bytes) => bytes,
        Err(store::StoreError::Missing(_)) => return Ok(None),
        Err(_) => return Err("the file cannot be read, or other users can read it"),
    };
    let mut kept = Kept::decode(bytes.as_slice()).map_err(|_| "the file is damaged")?;
    let order = kept.order.take().ok_or("it holds no join request")?;
    let attempt = Attempt {
        wish: wish(role, &order),
        key: Key::from_pkcs8(&kept.key).map_err(|_| "its private key is not valid")?,
        request_id: kept.request_id[..]
            .try_into()
            .map_err(|_| "its request id is malformed")?,
    };
    Ok(Some((order, attempt)))
}
