//! The addresses of restic repositories. Errors never quote an address, which may contain a misplaced password.

use std::fmt;
use std::str::FromStr;

use crate::egress::{EgressDestination, EgressError};
use crate::text::is_alphanumeric_or;

const MAX_ADDRESS_BYTES: usize = 512;

/// A repository: `s3:URL` or `rest:URL`, with an HTTP or HTTPS URL. As in restic, `s3:` defaults to HTTPS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repository {
    backend: &'static str,
    scheme: &'static str,
    host: String,
    port: u16,
    path: String,
}

/// The reason why the address of a repository is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RepositoryError {
    /// The backend is not supported.
    #[error("the repository must start with 's3:', 'rest:https://' or 'rest:http://'")]
    Backend,
    /// The URL has a user name or a password.
    #[error("the repository's URL must not contain credentials")]
    Credentials,
    /// The URL is malformed or too long.
    #[error("the repository's URL has an invalid host, port, bucket or path")]
    Url,
    /// No task may connect to the host.
    #[error(transparent)]
    Egress(#[from] EgressError),
}

impl RepositoryError {
    /// Returns a hint on how to fix the error.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Backend | Self::Url => {
                "write s3:https://HOST[:PORT]/BUCKET/PATH or rest:https://HOST[:PORT]/PATH"
            }
            Self::Credentials => "put them in the job's secret",
            Self::Egress(error) => error.hint(),
        }
    }
}

impl Repository {
    /// Returns the only destination to which a job connects.
    ///
    /// # Errors
    /// Fails for a host that no task may reach, such as a loopback address.
    pub fn egress(&self) -> Result<EgressDestination, RepositoryError> {
        // restic replaces any endpoint of Amazon's with one that depends on the bucket and its region.
        let is_amazon = self.backend == "s3" && self.host.ends_with(".amazonaws.com");
        let host = if is_amazon { "*.amazonaws.com" } else { &self.host };
        Ok(EgressDestination {
            host: host.parse()?,
            port: self.port,
        })
    }

    /// Returns whether the repository is on a REST server.
    pub fn is_rest(&self) -> bool {
        self.backend == "rest"
    }
}

impl FromStr for Repository {
    type Err = RepositoryError;

    fn from_str(text: &str) -> Result<Self, RepositoryError> {
        let forms = [
            ("s3:https://", "s3", "https"),
            ("s3:http://", "s3", "http"),
            ("s3:", "s3", "https"),
            ("rest:https://", "rest", "https"),
            ("rest:http://", "rest", "http"),
        ];
        let (rest, backend, scheme) = forms
            .into_iter()
            .find_map(|(prefix, backend, scheme)| Some((text.strip_prefix(prefix)?, backend, scheme)))
            .ok_or(RepositoryError::Backend)?;
        if rest.contains('@') {
            return Err(RepositoryError::Credentials);
        }
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let path = path.trim_end_matches('/');
        let (host, port) = match authority.split_once(':') {
            Some((host, port)) => (host, port.parse::<u16>().map_err(|_| RepositoryError::Url)?),
            None => (authority, default_port(scheme)),
        };
        let is_name = |part: &str| !matches!(part, "" | "." | "..") && is_alphanumeric_or(part, "._-");
        let has_path = path.split('/').all(is_name) || (path.is_empty() && backend == "rest");
        if text.len() > MAX_ADDRESS_BYTES || !is_name(host) || port == 0 || !has_path {
            return Err(RepositoryError::Url);
        }
        Ok(Self {
            backend,
            scheme,
            host: host.to_ascii_lowercase(),
            port,
            path: path.to_owned(),
        })
    }
}

impl fmt::Display for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}://{}", self.backend, self.scheme, self.host)?;
        if self.port != default_port(self.scheme) {
            write!(f, ":{}", self.port)?;
        }
        write!(f, "/{}", self.path)
    }
}

fn default_port(scheme: &str) -> u16 {
    if scheme == "http" { 80 } else { 443 }
}
