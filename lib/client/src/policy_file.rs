//! The JSON format of a policy file, which is a list of permissions.

use std::num::NonZeroU16;

use bulkhead_proto::wire::Permission;
use serde::{Deserialize, Serialize};

/// One rule in the JSON file of an HTTP access policy.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyFileEntry {
    pub permission: HttpRequestPattern,
    pub allow: Vec<String>,
}

impl PolicyFileEntry {
    pub fn of(permission: &Permission) -> Self {
        let (method, resource) = (permission.method.clone(), permission.resource.clone());
        Self {
            permission: HttpRequestPattern {
                method,
                resource,
                port: u16::try_from(permission.port).ok().and_then(NonZeroU16::new),
            },
            allow: permission.allow.clone(),
        }
    }
}

/// The HTTP requests that a policy rule applies to.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpRequestPattern {
    pub method: String,
    pub resource: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<NonZeroU16>,
}
