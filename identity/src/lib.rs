//! Node identity: keys, CSRs, the certificate profile, join tokens, the trust bundle, and TLS 1.3
//! configurations that can be replaced while connections stay open.
//!
//! The mapping from a certificate to (cluster, node, role) lives here and nowhere else. What only the certificate
//! authority needs is behind the feature `authority`, which only the manager turns on.

pub mod acquaintance;
#[cfg(any(test, feature = "authority"))]
pub mod authority;
pub mod backup;
pub mod bundle;
pub mod certificate;
pub mod comeback;
mod credentials;
pub mod csr;
mod dial;
pub mod follow;
pub mod introduction;
pub mod join;
pub mod join_token;
mod key;
mod key_text;
pub mod known;
pub mod local;
pub mod log;
pub mod net;
pub mod one_message;
#[cfg(any(test, feature = "authority"))]
pub mod order;
pub mod outside;
mod peer;
pub mod pem;
pub mod process;
pub mod recovery;
pub mod renewal;
pub mod seam;
#[cfg(feature = "simulated")]
pub mod simulated;
pub mod site;
pub mod store;
mod succession;
#[cfg(test)]
mod testing;
pub mod tls;
pub mod unlock;
pub mod unswapped;
pub mod workload;

#[cfg(any(test, feature = "authority"))]
pub use authority::{Authority, IssueError};
pub use bundle::{Bundle, BundleError};
pub use certificate::{Certificate, ProfileError, Subject};
pub use credentials::{Credentials, CredentialsError, Identity};
pub use dial::{DialError, resolve};
pub use key::{Key, KeyError};
pub use known::PinnedKeys;
pub use peer::{ConnectInfo, Connection, Peer};
pub use unlock::{UnlockKey, UnlockKeyError};
pub use unswapped::LockedMemory;
