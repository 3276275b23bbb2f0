//! Paths, owners and modes of the secrets and configs that a task sees as files.

use bulkhead_proto::wire::{FileOwner, SecretReference};

/// Default directory for secrets.
pub const SECRETS_DIR: &str = "/run/secrets/";

/// Parses a numeric user or group id that exists in a task.
pub fn user_id(text: &str) -> Option<u32> {
    let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse()
        .ok()
        .filter(|id| is_number && *id <= bulkhead_proto::limits::MAX_USER_ID)
}

/// Returns a reference that mounts a secret at `path`. If `path` is in the default secrets directory, the
/// reference stores only the file name.
pub fn secret_reference(source: String, path: &str, owner: Option<FileOwner>) -> SecretReference {
    let file_name = path.strip_prefix(SECRETS_DIR).filter(|name| !name.contains('/'));
    SecretReference {
        name: file_name.unwrap_or(&source).to_owned(),
        path: file_name.map_or(path, |_| "").to_owned(),
        source,
        owner,
        ..SecretReference::default()
    }
}

/// Parses an octal file mode.
pub fn file_mode(text: &str) -> Option<u32> {
    u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777)
}

/// Returns the settings for a mounted file that root owns and that has the given mode.
pub fn owned_by_root(mode: u32) -> FileOwner {
    FileOwner {
        mode,
        ..FileOwner::default()
    }
}
