//! Builds the records of secrets, whose values are encrypted with the key ring.

use bulkhead_proto::wire::{Cluster, Kind, Label, Secret};
use bulkhead_raft::state::ObjectKey;
use tonic::Status;

use super::key_ring::KeyRing;
use crate::queries::id_text;
use crate::status_error::internal;

/// Returns a secret with the encrypted value, and no name or labels yet.
pub(crate) fn encrypted_secret(
    id: [u8; 16],
    value: &[u8],
    cluster: &Cluster,
    ring: &KeyRing,
) -> Result<Secret, Status> {
    let sealed = ring
        .seal(cluster, ObjectKey::new(Kind::Secret, id), value)
        .map_err(|error| internal("cannot encrypt secrets", &error))?;
    Ok(Secret {
        id: id.to_vec(),
        value: Some(sealed),
        size: u32::try_from(value.len()).unwrap_or(u32::MAX),
        ..Default::default()
    })
}

/// Builds a secret that belongs to another object, such as a volume's encryption key. The secret is named
/// after its purpose and labeled with the owner's name.
pub(crate) fn owned_secret(
    id: [u8; 16],
    (purpose, kind, name): (&str, &str, &str),
    value: &[u8],
    cluster: &Cluster,
    ring: &KeyRing,
) -> Result<Secret, Status> {
    let mut secret = encrypted_secret(id, value, cluster, ring)?;
    secret.name = format!("{purpose}-{:.12}", id_text(&id));
    secret.labels.push(Label {
        key: kind.to_owned(),
        value: name.to_owned(),
    });
    Ok(secret)
}
