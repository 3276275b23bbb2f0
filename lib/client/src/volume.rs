//! Creates volumes, and replaces their content.

pub mod anonymous;
pub mod growth;
mod idle;
pub mod replication;
mod seed;
pub mod signing;

use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::{CopyFiles, CreateVolumeRequest, Kind, ReplaceVolumeRequest, Volume};

use crate::connection::{ApiConnection, Control, removal};
use crate::copy::{CopyRequest, CopyWarnings};
use crate::error::{ClientError, Code};
use crate::text;
pub(crate) use seed::{SeedSource, hash_directory, seed};

/// Whether a new volume is kept if nothing ever uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeLifetime {
    /// It is kept until a user removes it.
    Permanent,
    /// It holds a copy for a deployment, and expires unless that is committed.
    Provisional,
}

/// Returns the volume that `selector` matches.
pub async fn find(connection: &mut ApiConnection, selector: &str) -> Result<Volume, ClientError> {
    let item = connection.one(Volume::ABOUT, selector).await?;
    item.of::<Volume>().cloned().ok_or_else(|| {
        let reason = "the manager returned another kind of object";
        ClientError::new(Code::Internal, format!("volume {selector}"), reason, "try again")
    })
}

/// Returns a request to create a volume, with new IDs.
pub fn create_request(name: String, node: Option<String>) -> CreateVolumeRequest {
    CreateVolumeRequest {
        request_id: text::new_id().to_vec(),
        volume_id: text::new_id().to_vec(),
        node: node.unwrap_or_default(),
        name,
        ..CreateVolumeRequest::default()
    }
}

/// Creates a volume, and returns its ID.
pub async fn create(
    connection: &mut ApiConnection,
    request: CreateVolumeRequest,
) -> Result<Vec<u8>, ClientError> {
    let subject = format!("volume {}", request.name);
    let response = connection
        .change(&subject, request, Control::create_volume)
        .await?;
    Ok(response.id)
}

/// Replaces a volume whose data is lost with an empty one that has its settings, and returns the new ID.
pub async fn recreate(connection: &mut ApiConnection, lost: &Volume) -> Result<Vec<u8>, ClientError> {
    let request = CreateVolumeRequest {
        lost_id: lost.id.clone(),
        ..create_request(lost.name.clone(), None)
    };
    create(connection, request).await
}

/// Returns the request that extracts an archive into the volume that `selector` matches. `name` is used in
/// error messages.
pub fn import_request(name: &str, selector: String) -> CopyRequest {
    let files = CopyFiles {
        way: Some(Way::All(true)),
        ..CopyFiles::default()
    };
    CopyRequest::for_volume(name, selector, files)
}

/// Returns the cluster's volume that has the name of `stored`. Creates it if it does not exist.
pub async fn find_or_create(
    connection: &mut ApiConnection,
    stored: &Volume,
    lifetime: VolumeLifetime,
) -> Result<Volume, ClientError> {
    let request = CreateVolumeRequest {
        size_bytes: stored.size_bytes,
        labels: stored.labels.clone(),
        stack: stored.stack.clone(),
        provisional: lifetime == VolumeLifetime::Provisional,
        ..create_request(stored.name.clone(), None)
    };
    match create(connection, request).await {
        Err(error) if error.code() != Code::NameTaken => Err(error),
        _ => find(connection, &stored.name).await,
    }
}

fn replacement_request(original: &Volume, node: String) -> CreateVolumeRequest {
    let name = format!("replacement-{}", text::id(&text::new_id()));
    CreateVolumeRequest {
        size_bytes: original.size_bytes,
        replaces: original.id.clone(),
        ..create_request(name, Some(node))
    }
}

/// Replaces a volume with a new one on `node`. The callback `fill` receives an import request for the new
/// volume, and must run it to copy the data.
pub async fn replace(
    connection: &mut ApiConnection,
    original: &Volume,
    node: String,
    lifetime: VolumeLifetime,
    fill: impl AsyncFnOnce(&mut ApiConnection, CopyRequest) -> Result<CopyWarnings, ClientError>,
) -> Result<CopyWarnings, ClientError> {
    let subject = format!("volume {}", original.name);
    let request = CreateVolumeRequest {
        provisional: lifetime == VolumeLifetime::Provisional,
        ..replacement_request(original, node)
    };
    let id = connection
        .change(&subject, request, Control::create_volume)
        .await?
        .id;
    let filled = Box::pin(fill(connection, import_request(&original.name, text::id(&id)))).await;
    if filled.is_err() {
        // If this fails too, the next attempt removes the incomplete replacement.
        drop(connection.remove(&subject, removal(Kind::Volume, &id)).await);
    }
    let warnings = filled?;
    // An error from here on must not remove the replacement, because it may already have become the volume.
    let request = ReplaceVolumeRequest {
        request_id: text::new_id().to_vec(),
        replacement_id: id,
    };
    connection
        .change(&subject, request, Control::replace_volume)
        .await?;
    Ok(warnings)
}
