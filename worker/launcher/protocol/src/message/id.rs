//! Validated ids that cannot be interpreted as a path or a command-line option.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Declares string newtypes that are validated on construction and deserialization.
macro_rules! ids {
    ($($(#[$about:meta])* $name:ident: $is_valid:expr;)*) => {$(
        $(#[$about])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(String);

        impl $name {
            /// Returns the id as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidIdError;
            fn try_from(text: String) -> Result<Self, InvalidIdError> {
                match $is_valid(&text) {
                    true => Ok($name(text)),
                    false => Err(InvalidIdError),
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    )*};
}

ids! {
    /// The id of a task.
    TaskId: is_plain;
    /// The id of a volume.
    VolumeId: is_plain;
    /// The digest of a layer's uncompressed archive: `sha256:` and 64 lower-case hex digits.
    DiffId: is_digest;
}

/// Returns whether `text` is a valid id: 1 to 64 characters from `a-z A-Z 0-9 - _`, starting with a letter or
/// digit. Ids are used as directory and cgroup names, so they must not look like a path or a command-line
/// option.
fn is_plain(text: &str) -> bool {
    let valid = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
    let starts_well = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    starts_well && text.len() <= 64 && text.bytes().all(valid)
}

fn is_digest(text: &str) -> bool {
    let valid = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
    let hex = text.strip_prefix("sha256:");
    hex.is_some_and(|hex| hex.len() == 64 && hex.bytes().all(valid))
}

impl DiffId {
    /// Returns the 64 hex digits.
    pub fn hex(&self) -> &str {
        &self.0["sha256:".len()..]
    }
}

/// The string is not a valid id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the string is not a valid task, volume or layer id")]
pub struct InvalidIdError;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_and_volume_ids_cannot_look_like_paths_or_command_line_options() {
        let valid = |text: &str| TaskId::try_from(text.to_owned()).is_ok();
        assert!(valid("web-1") && valid("0199a") && valid("A_b"));
        for bad in ["", "-x", ".", "..", "a/b", "a b", "a\n", "é", &"a".repeat(65)] {
            assert!(!valid(bad), "{bad:?}");
        }
    }

    #[test]
    fn layer_diff_id_must_be_a_lowercase_sha256_digest() {
        let valid = |text: String| DiffId::try_from(text).is_ok();
        assert!(valid(format!("sha256:{}", "0a".repeat(32))));
        for bad in [
            format!("sha512:{}", "0a".repeat(32)),
            format!("sha256:{}", "0A".repeat(32)),
            "sha256:".into(),
        ] {
            assert!(!valid(bad));
        }
    }
}
