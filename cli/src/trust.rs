//! The libraries that sign changes to the cluster's TUF repository, and that check OS images.

pub(crate) use bulkhead_client::trust::*;
pub(crate) use bulkhead_providers::trust::{os_image, provider};
