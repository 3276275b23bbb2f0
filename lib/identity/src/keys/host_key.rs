//! Host keys: secrets that the host provides to a daemon at each start, and keeps off the disk. The package seals one
//! for each daemon to the TPM.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use data_encoding::HEXLOWER_PERMISSIVE;
use zeroize::Zeroizing;

use crate::UnlockKey;

/// Maximum size of a file of host keys.
const MAX_FILE_BYTES: usize = 16 << 10;

/// Reads keys of 64 hexadecimal digits, separated by whitespace. There are several if the host has made a new one while
/// its TPM failed to release an older one.
///
/// A host without a TPM provides no file. Other errors are only logged, because the daemon must start so that an
/// administrator can recover it.
pub fn read(path: &Path) -> Vec<UnlockKey> {
    let keys = try_read(path);
    if let Err(error) = &keys
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::error!(file = %path.display(), %error, "cannot read the host keys");
    }
    keys.unwrap_or_default()
}

fn try_read(path: &Path) -> io::Result<Vec<UnlockKey>> {
    let mut text = Zeroizing::new(String::with_capacity(MAX_FILE_BYTES + 1));
    File::open(path)?
        .take(MAX_FILE_BYTES as u64)
        .read_to_string(&mut text)?;
    let parse = |text: &str| {
        let bytes = Zeroizing::new(HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?);
        UnlockKey::from_bytes(1, &bytes)
    };
    let keys: Option<Vec<UnlockKey>> = text.split_whitespace().map(parse).collect();
    keys.ok_or_else(|| io::Error::other("a key does not have 64 hexadecimal digits"))
}
