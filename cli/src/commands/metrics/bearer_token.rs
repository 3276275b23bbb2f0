//! The token that every request to the exporter must carry.
//!
//! A loopback address alone protects nothing: other users of the host can connect to it, and so can a web page through
//! DNS rebinding. Neither can read the token's file. Another user can also take the port of a stopped exporter, but cannot
//! derive its TLS key from the token.

use std::fs::DirBuilder;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

use bulkhead_client::error::{CHECK_PATH_HINT, ResultExt as _};
use bulkhead_client::input::{self, parent_directory};
use bulkhead_identity::tls::exporter::ExporterTls;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use crate::error::{CliError, Code};
use crate::output::new_file::create_private;
use crate::output::text;

/// The accepted lengths of a token, in bytes.
const LENGTHS: std::ops::RangeInclusive<usize> = 20..=256;
const SCHEME: &[u8] = b"Bearer ";

/// The expected value of the `Authorization` header.
pub(super) struct BearerToken(Zeroizing<Vec<u8>>);

impl BearerToken {
    /// Reads the token from `path`. If the file does not exist, creates it with a random token and mode 0600.
    pub(super) fn load_or_create(path: &Path) -> Result<Self, CliError> {
        if !path.try_exists().or_unreadable(path)? {
            create(path)?;
        }
        let invalid =
            |reason: &str, help| CliError::new(Code::BadField, path.display().to_string(), reason, help);
        if path.metadata().or_unreadable(path)?.permissions().mode() & 0o006 != 0 {
            let help = "run 'chmod 640' on it, and give it the group of Prometheus";
            return Err(invalid(
                "every user of this host can access the bearer token",
                help,
            ));
        }
        // Two more bytes leave room for a line ending, and for detecting a token that is too long.
        let content = input::read(path, LENGTHS.end() + 2, CHECK_PATH_HINT)?;
        let token = content.bytes.trim_ascii();
        if !LENGTHS.contains(&token.len()) || !token.iter().all(u8::is_ascii_graphic) {
            let (min, max) = LENGTHS.into_inner();
            let reason =
                format!("a bearer token has {min} to {max} printable ASCII characters, without spaces");
            return Err(invalid(&reason, "remove the file to get a random token"));
        }
        Ok(Self(Zeroizing::new([SCHEME, token].concat())))
    }

    /// Returns the TLS certificate and key that belong to the token.
    pub(super) fn tls(&self) -> Result<ExporterTls, CliError> {
        let derived = ExporterTls::derive(&self.0[SCHEME.len()..]);
        derived.or_error(
            Code::Internal,
            "certificate of the exporter",
            "report this as a bug",
        )
    }

    /// Returns whether a request carries the token.
    pub(super) fn authorizes(&self, headers: &HeaderMap) -> bool {
        let header = headers.get(AUTHORIZATION);
        header.is_some_and(|header| header.as_bytes().ct_eq(&self.0).into())
    }
}

fn create(path: &Path) -> Result<(), CliError> {
    let help = "name a file in a writable directory with --bearer-token-file";
    let unwritable = |reason: &str| CliError::new(Code::Unwritable, path.display().to_string(), reason, help);
    let directory = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(parent_directory(path));
    directory.map_err(|error| unwritable(&error.to_string()))?;
    let mut file = create_private(path).map_err(|error| unwritable(error.reason()))?;
    let token = Zeroizing::new(text::id(&text::new_id()));
    file.write_all(token.as_bytes())
        .map_err(|error| unwritable(&error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};

    use super::*;

    fn headers(authorization: &str) -> HeaderMap {
        HeaderMap::from_iter([(AUTHORIZATION, authorization.parse().expect("a header value"))])
    }

    #[test]
    fn exporter_accepts_only_the_token_in_its_private_file() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("new/metrics.token");
        BearerToken::load_or_create(&path).expect("the file is created");
        assert_eq!(
            path.metadata().expect("it exists").permissions().mode() & 0o777,
            0o600
        );
        let text = fs::read_to_string(&path).expect("it exists");

        let token = BearerToken::load_or_create(&path).expect("the file is read");
        assert!(token.authorizes(&headers(&format!("Bearer {text}"))));
        assert!(!token.authorizes(&HeaderMap::new()));
        for wrong in [
            "Bearer ",
            &text,
            &format!("Bearer {text}a"),
            &format!("Bearer {}", &text[1..]),
        ] {
            assert!(!token.authorizes(&headers(wrong)), "{wrong}");
        }
    }

    #[test]
    fn bearer_token_that_is_short_or_readable_by_everyone_is_rejected() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("metrics.token");
        let line = format!("{}\n", "a".repeat(32));
        for (content, mode, is_accepted) in [
            (&*line, 0o640, true),
            (&*line, 0o644, false),
            ("\n", 0o600, false),
            ("short", 0o600, false),
            (&"a".repeat(300), 0o600, false),
        ] {
            fs::write(&path, content).expect("write the file");
            fs::set_permissions(&path, Permissions::from_mode(mode)).expect("set the mode");
            assert_eq!(
                BearerToken::load_or_create(&path).is_ok(),
                is_accepted,
                "{content} {mode:o}"
            );
        }
    }
}
