//! The secret of a backup job: lines of `NAME=value`, and optionally the PEM certificates of a private CA.
//!
//! Stock restic must get the same password from the same file, so a value that a shell would change is rejected. Errors give line
//! numbers, and never content.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use zeroize::Zeroizing;

use super::Repository;
use crate::text::is_alphanumeric_or;

const PASSWORD: &str = "RESTIC_PASSWORD";
const REST_USERNAME: &str = "RESTIC_REST_USERNAME";
const REST_PASSWORD: &str = "RESTIC_REST_PASSWORD";
/// The variables that the secret may set. Others could run a command or select another repository.
pub const CREDENTIAL_NAMES: [&str; 7] = [
    PASSWORD,
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_DEFAULT_REGION",
    REST_USERNAME,
    REST_PASSWORD,
];
const MAX_BYTES: usize = 32 << 10;

/// The password of a repository, and the credentials for its server.
#[derive(Clone, Default)]
pub struct Credentials {
    variables: BTreeMap<&'static str, Zeroizing<String>>,
    ca_pem: String,
}

/// The reason why a secret does not hold [`Credentials`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    /// The secret is too large, or is not UTF-8.
    #[error("the backup credentials must be text of at most {MAX_BYTES} bytes")]
    NotText,
    /// The line with this number sets no known variable.
    #[error("line {0} of the backup credentials is not NAME=value with a supported name")]
    Name(usize),
    /// The line with this number sets a variable again.
    #[error("line {0} of the backup credentials repeats a name")]
    Duplicate(usize),
    /// The value in the line with this number is ambiguous.
    #[error(
        "the value in line {0} of the backup credentials is empty, or has special characters outside of single quotes"
    )]
    Value(usize),
    /// A certificate is cut off, or is not base64.
    #[error("a certificate in the backup credentials is incomplete")]
    Certificate,
    /// The repository's password is missing.
    #[error("the backup credentials lack RESTIC_PASSWORD")]
    NoPassword,
}

impl CredentialsError {
    /// Returns a hint on how to fix the error.
    pub fn hint(&self) -> String {
        format!(
            "write lines of NAME='value' with the names {}",
            CREDENTIAL_NAMES.join(", ")
        )
    }
}

impl Credentials {
    /// Parses the value of a job's secret.
    ///
    /// # Errors
    /// Returns the first error.
    pub fn parse(secret: &[u8]) -> Result<Self, CredentialsError> {
        let text = std::str::from_utf8(secret)
            .ok()
            .filter(|text| text.len() <= MAX_BYTES);
        let text = text.ok_or(CredentialsError::NotText)?;
        let mut credentials = Self::default();
        let mut is_in_certificate = false;
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if is_in_certificate || line == "-----BEGIN CERTIFICATE-----" {
                let is_last = line == "-----END CERTIFICATE-----";
                if is_in_certificate && !is_last && !is_alphanumeric_or(line, "+/=") {
                    return Err(CredentialsError::Certificate);
                }
                is_in_certificate = !is_last;
                credentials.ca_pem.extend([line, "\n"]);
            } else if !line.is_empty() && !line.starts_with('#') {
                credentials.add_variable(number, line)?;
            }
        }
        if is_in_certificate {
            return Err(CredentialsError::Certificate);
        }
        if !credentials.variables.contains_key(PASSWORD) {
            return Err(CredentialsError::NoPassword);
        }
        Ok(credentials)
    }

    /// Returns restic's environment variables for `repository`, including `RESTIC_REPOSITORY`.
    pub fn environment(&self, repository: &Repository) -> Vec<(&'static str, Zeroizing<String>)> {
        let mut address = Zeroizing::new(repository.to_string());
        // Before version 0.16.1, restic reads the credentials for a REST server only from the URL.
        if repository.is_rest() && self.variables.contains_key(REST_USERNAME) {
            let [user, password] = [REST_USERNAME, REST_PASSWORD].map(|name| self.percent_encoded(name));
            let login = Zeroizing::new(["://", user.as_str(), ":", password.as_str(), "@"].concat());
            address = Zeroizing::new(address.replacen("://", &login, 1));
        }
        let variables = self.variables.iter().map(|(name, value)| (*name, value.clone()));
        variables.chain([("RESTIC_REPOSITORY", address)]).collect()
    }

    /// Returns the certificates that verify the server instead of the host's CAs, as PEM.
    pub fn ca_pem(&self) -> Option<&str> {
        Some(self.ca_pem.as_str()).filter(|pem| !pem.is_empty())
    }

    fn add_variable(&mut self, number: usize, line: &str) -> Result<(), CredentialsError> {
        let line = line.strip_prefix("export ").unwrap_or(line);
        let (name, value) = line.split_once('=').ok_or(CredentialsError::Name(number))?;
        let name = CREDENTIAL_NAMES.into_iter().find(|known| *known == name);
        let name = name.ok_or(CredentialsError::Name(number))?;
        let value = unquote(value).ok_or(CredentialsError::Value(number))?;
        match self.variables.insert(name, Zeroizing::new(value.to_owned())) {
            Some(_) => Err(CredentialsError::Duplicate(number)),
            None => Ok(()),
        }
    }

    fn percent_encoded(&self, name: &str) -> Zeroizing<String> {
        let value = self.variables.get(name).map_or("", |value| value.as_str());
        let mut encoded = Zeroizing::new(String::with_capacity(3 * value.len()));
        for byte in value.bytes() {
            let _ = write!(encoded, "%{byte:02X}");
        }
        encoded
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// Returns a value without its quotes, unless it is empty or a shell would expand or split it.
fn unquote(value: &str) -> Option<&str> {
    let inside = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote);
    let (text, special) = match (inside('\''), inside('"')) {
        (Some(text), _) => (text, "'"),
        (None, Some(text)) => (text, "\"$`\\"),
        (None, None) => (value, "'\"$`\\ ;&|<>()~"),
    };
    let is_literal = !text.contains(|letter: char| letter.is_control() || special.contains(letter));
    (is_literal && !text.is_empty()).then_some(text)
}
