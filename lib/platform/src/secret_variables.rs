//! The environment variables that hold a user's secrets. The CLI and the providers hide them from their child processes.

use std::ffi::OsStr;
use std::process::Command;

/// The environment variable that holds a complete credential, for CI jobs that have no configuration files.
pub const CREDENTIAL_VARIABLE: &str = "BULKHEAD_CREDENTIAL";
/// The start of a credential in text form. Secret scanners can search for it.
pub const CREDENTIAL_PREFIX: &str = "BULKHEAD-CREDENTIAL-1-";
/// The environment variable that holds the TUF signing key of a CI pipeline.
pub const SIGNING_KEY_VARIABLE: &str = "BULKHEAD_SIGNING_KEY";
/// The prefix of a signing key in text form.
pub const SIGNING_KEY_PREFIX: &str = "BULKHEAD-SIGNING-KEY-1-";
/// The environment variable that holds the passphrase of a key file.
pub const PASSPHRASE_VARIABLE: &str = "BULKHEAD_PASSPHRASE";
/// The environment variable that names a file with the passphrase of a key file.
pub const PASSPHRASE_FILE_VARIABLE: &str = "BULKHEAD_PASSPHRASE_FILE";

/// Returns a command for a child process that does not inherit the user's secrets.
pub fn child_command(executable: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(executable);
    for (name, _) in std::env::vars_os().filter(|(name, value)| is_secret(name, value)) {
        command.env_remove(name);
    }
    command
}

/// Returns whether an environment variable holds a passphrase, a signing key or a credential. The value is
/// checked too, because a CI job often has its credential under a second name.
pub fn is_secret(name: &OsStr, value: &OsStr) -> bool {
    let names = [
        CREDENTIAL_VARIABLE,
        SIGNING_KEY_VARIABLE,
        PASSPHRASE_VARIABLE,
        PASSPHRASE_FILE_VARIABLE,
    ];
    let value = value.to_string_lossy();
    names.iter().any(|secret| name == *secret)
        || value.contains(CREDENTIAL_PREFIX)
        || value.contains(SIGNING_KEY_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ci_credential_is_hidden_from_child_processes_under_any_variable_name() {
        for (name, value, expected) in [
            ("BULKHEAD_CREDENTIAL", "x", true),
            ("BULKHEAD_PASSPHRASE", "x", true),
            (
                "ALL_SECRETS",
                "{\"staging\": \"BULKHEAD-CREDENTIAL-1-abc\"}",
                true,
            ),
            ("SHOP_KEY", "BULKHEAD-SIGNING-KEY-1-abc", true),
            ("BULKHEAD_CONTEXT", "production", false),
        ] {
            assert_eq!(is_secret(name.as_ref(), value.as_ref()), expected, "{name}");
        }
    }
}
