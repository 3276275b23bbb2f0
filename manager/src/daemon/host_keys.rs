//! Host keys, with which a manager unlocks itself after a restart.
//!
//! A host key is a secret that the host provides at each start and keeps off the disk. The package seals one to the
//! TPM. The manager stores its unlock key encrypted with the host key, so a copy of the disk reveals neither. The
//! unlock key itself still opens the key file, so the loss of a host key only leaves the manager locked.

use std::io;
use std::path::Path;

use bulkhead_identity::UnlockKey;
use bulkhead_identity::key_file;
use bulkhead_identity::keys::host_key;
use bulkhead_identity::keys::unlock_key::UNLOCK_KEY_BYTES;
use bulkhead_platform::environment::Entropy;
use zeroize::Zeroizing;

/// The associated data of an encrypted unlock key.
const CONTEXT: &[u8] = b"unlock key of a manager 1";
/// Size of one entry of the file: the nonce, the generation, the unlock key and the tag.
const ENTRY_BYTES: usize = 24 + 4 + UNLOCK_KEY_BYTES + 16;

/// The keys that the host has provided. Any of them may decrypt, and the first one encrypts. There are several if the
/// host has made a new one while its TPM failed to release an older one.
#[derive(Debug, Clone, Default)]
pub struct HostKeys(Vec<UnlockKey>);

impl HostKeys {
    /// Reads the keys in the file at `path`, if there is one.
    pub(super) fn read(path: &Path) -> Self {
        Self(host_key::read(path))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the unlock keys in the file at `path` that a host key decrypts.
    pub(super) fn load(&self, path: &Path) -> Vec<UnlockKey> {
        let open = |entry: &[u8]| {
            let opened = self.0.iter().find_map(|key| key.open(CONTEXT, entry).ok())?;
            let (generation, key) = opened.split_first_chunk::<4>()?;
            UnlockKey::from_bytes(u32::from_be_bytes(*generation), key)
        };
        let entries = std::fs::read(path).unwrap_or_default();
        entries.chunks(ENTRY_BYTES).filter_map(open).collect()
    }

    /// Ensures that [`HostKeys::load`] returns each of `unlock_keys`. Without a host key, the file stays as it is,
    /// because the TPM may return.
    pub(super) fn store(
        &self,
        path: &Path,
        unlock_keys: &[&UnlockKey],
        entropy: &dyn Entropy,
    ) -> io::Result<()> {
        let Some(host_key) = self.0.first() else {
            return Ok(());
        };
        let stored = self.load(path);
        let is_stored = |key: &UnlockKey| stored.iter().any(|other| other.expose() == key.expose());
        if unlock_keys.iter().copied().all(is_stored) {
            return Ok(());
        }
        let mut entries = Vec::new();
        for key in unlock_keys {
            let generation = key.generation().to_be_bytes();
            let entry = Zeroizing::new([generation.as_slice(), key.expose().as_slice()].concat());
            entries.extend(
                host_key
                    .seal(CONTEXT, &entry, entropy)
                    .map_err(io::Error::other)?,
            );
        }
        key_file::replace(path, &entries)
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_platform::environment::SystemEntropy;

    use super::*;

    #[test]
    fn unlock_keys_are_loaded_only_with_the_host_key_that_stored_them() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (file, path) = (
            directory.path().join("host-keys"),
            directory.path().join("unlock-keys"),
        );
        let host = |text: &str| {
            std::fs::write(&file, text).expect("writable");
            HostKeys::read(&file)
        };
        let generations =
            |host: &HostKeys| Vec::from_iter(host.load(&path).iter().map(UnlockKey::generation));
        let [first, second] =
            [1, 2].map(|generation| UnlockKey::generate(generation, &SystemEntropy).expect("random"));
        let (own, other) = ("ab".repeat(32), "cd".repeat(32));
        assert!(HostKeys::read(&file).is_empty() && host(&own[2..]).is_empty());

        host(&own)
            .store(&path, &[&first, &second], &SystemEntropy)
            .expect("stored");
        assert_eq!(generations(&host(&format!("{other} {own}\n"))), [1, 2]);
        assert!(generations(&host(&other)).is_empty());

        HostKeys::default()
            .store(&path, &[&second], &SystemEntropy)
            .expect("ignored");
        assert_eq!(generations(&host(&own)), [1, 2], "the TPM has returned");

        host(&other)
            .store(&path, &[&second], &SystemEntropy)
            .expect("stored");
        assert_eq!(generations(&host(&other)), [2], "the TPM was replaced");
        assert!(generations(&host(&own)).is_empty());
    }
}
