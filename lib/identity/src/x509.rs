//! Certificates, signing requests, trust bundles and the certificate authority.

#[cfg(any(test, feature = "authority"))]
pub mod authority;
pub mod bundle;
pub mod certificate;
pub mod csr;
pub mod key_rollover;
pub mod pem;
pub(crate) mod root_history;
#[cfg(any(test, feature = "authority"))]
pub mod template;
pub(crate) mod verifier;
pub mod workload;
