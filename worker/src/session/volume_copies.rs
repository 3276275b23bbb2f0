//! Keeps the imports and the exports of a volume apart.
//!
//! An export during an import would lack the rest of the imported files. A move deletes the original after its export,
//! so those files would be lost although both commands have succeeded.

use std::sync::{Arc, Mutex, Weak};

use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::ExecRequest;
use bulkhead_proto::wire::copy_files::Way;

use crate::agent::exec::ExecError;

/// A copy into or out of a volume. It runs for as long as a reference to it exists.
#[derive(Debug)]
pub(super) struct VolumeCopy {
    volume_id: Vec<u8>,
    is_export: bool,
}

/// The copies that run on this node. Clones share the same list.
#[derive(Debug, Clone, Default)]
pub(super) struct VolumeCopies(Arc<Mutex<Vec<Weak<VolumeCopy>>>>);

impl VolumeCopies {
    /// Registers the copy that `request` asks for. Returns `None` if the request is not about a volume.
    ///
    /// # Errors
    /// Fails while the same volume is being copied in the other direction.
    pub(super) fn begin(&self, request: &ExecRequest) -> Result<Option<Arc<VolumeCopy>>, ExecError> {
        if request.volume_id.is_empty() {
            return Ok(None);
        }
        let files = request.command.as_ref().and_then(|command| command.copy.as_ref());
        let copy = Arc::new(VolumeCopy {
            volume_id: request.volume_id.clone(),
            is_export: files.is_some_and(|files| matches!(files.way, Some(Way::Out(_)))),
        });
        let mut running = lock(&self.0);
        running.retain(|other| other.strong_count() > 0);
        let mut others = running.iter().filter_map(Weak::upgrade);
        if others.any(|other| other.volume_id == copy.volume_id && other.is_export != copy.is_export) {
            return Err(match copy.is_export {
                true => ExecError::ImportRunning,
                false => ExecError::ExportRunning,
            });
        }
        running.push(Arc::downgrade(&copy));
        Ok(Some(copy))
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{CopyFiles, ExecCommand};

    use super::*;

    fn request(volume: u8, way: Way) -> ExecRequest {
        let copy = CopyFiles {
            way: Some(way),
            ..Default::default()
        };
        ExecRequest {
            volume_id: vec![volume; 16],
            command: Some(ExecCommand {
                copy: Some(copy),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn volume_is_never_imported_and_exported_at_the_same_time() {
        let copies = VolumeCopies::default();
        let import = |volume| copies.begin(&request(volume, Way::All(true)));
        let export = |volume| copies.begin(&request(volume, Way::Out("/".into())));

        let running = import(1).expect("nothing runs");
        assert!(matches!(export(1), Err(ExecError::ImportRunning)));
        assert!(export(2).is_ok());
        drop(running);

        let _running = export(1).expect("the import has ended");
        assert!(export(1).is_ok());
        assert!(matches!(import(1), Err(ExecError::ExportRunning)));
    }
}
