//! Signs changes to the cluster's TUF repository with the client library, and checks OS images.

pub(crate) mod os_image;
pub(crate) mod provider;

pub(crate) use bulkhead_client::trust::*;
