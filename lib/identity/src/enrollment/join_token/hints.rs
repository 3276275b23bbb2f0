//! The public part of a join token that specifies the cluster to join, its managers and the role.

use bulkhead_proto::ids::{ID_BYTES, base32_lower};
use bulkhead_proto::{ClusterId, Role};

use crate::enrollment::join::MAX_JOIN_ADDRESSES;

/// Maximum total size of the addresses and their separators, so that a token fits into
/// `limits::MAX_JOIN_TOKEN_BYTES`.
const MAX_ADDRESS_BYTES: usize = 500;
/// Follows the role in a token for a named worker. Release 0.1 neither writes nor accepts it.
const NAMED_SUFFIX: &str = "+named";

/// The cluster, role and manager addresses of a join token.
///
/// The encoding is base32 of the 16-byte cluster id, followed by the role and the addresses, separated by commas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinTokenMetadata {
    /// The cluster that issued the token.
    pub cluster: ClusterId,
    /// The role that the token grants.
    pub role: Role,
    /// The `host:port` addresses that the managers had when the join token was created.
    pub managers: Vec<String>,
    /// Whether the token was created for a worker's name, at feature version 2 or later. Only such a token can prove a
    /// restore to a worker.
    pub is_for_named_worker: bool,
}

impl JoinTokenMetadata {
    /// Creates the cluster id, role and manager addresses to embed in a join token. Addresses at the end of
    /// the list are dropped if they do not fit into the token.
    pub fn new(cluster: ClusterId, role: Role, managers: impl IntoIterator<Item = String>) -> Self {
        let mut bytes = 0;
        let fitting = managers
            .into_iter()
            .take(MAX_JOIN_ADDRESSES)
            .take_while(|address| {
                bytes += address.len() + 1;
                bytes <= MAX_ADDRESS_BYTES
            });
        Self {
            cluster,
            role,
            managers: fitting.collect(),
            is_for_named_worker: false,
        }
    }

    pub(super) fn encode(&self) -> String {
        let suffix = if self.is_for_named_worker {
            NAMED_SUFFIX
        } else {
            ""
        };
        let role = format!("{}{suffix}", self.role.as_str());
        let mut fields = vec![role.as_str()];
        fields.extend(self.managers.iter().map(String::as_str));
        base32_lower().encode(&[self.cluster.as_bytes(), fields.join(",").as_bytes()].concat())
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let bytes = base32_lower().decode(text.as_bytes()).ok()?;
        let (cluster, fields) = bytes.split_first_chunk::<ID_BYTES>()?;
        let mut fields = std::str::from_utf8(fields).ok()?.split(',');
        let role_field = fields.next()?;
        let named_role = role_field.strip_suffix(NAMED_SUFFIX);
        let role = named_role.unwrap_or(role_field).parse().ok()?;
        let managers: Vec<String> = fields.map(str::to_owned).collect();
        let is_address =
            |address: &String| !address.is_empty() && address.bytes().all(|byte| byte.is_ascii_graphic());
        let is_valid = managers.len() <= MAX_JOIN_ADDRESSES && managers.iter().all(is_address);
        is_valid.then(|| Self {
            cluster: ClusterId::from_bytes(*cluster),
            role,
            managers,
            is_for_named_worker: named_role.is_some(),
        })
    }
}
