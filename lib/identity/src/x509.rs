//! Certificates, signing requests, trust bundles and the certificate authority.

#[cfg(any(test, feature = "authority"))]
pub mod authority;
pub mod bundle;
pub mod certificate;
pub mod csr;
#[cfg(any(test, feature = "authority"))]
pub mod intermediate;
pub mod key_rollover;
#[cfg(any(test, feature = "authority"))]
mod names;
pub mod pem;
pub(crate) mod root_history;
#[cfg(any(test, feature = "authority"))]
pub mod template;
pub(crate) mod verifier;
pub mod workload;
