//! Identifiers. Each kind has its own newtype, so that ids of different kinds cannot be confused.
//!
//! Object ids are 128 bits that the managers assign, and are written as 26
//! lowercase base32 characters (RFC 4648 §6, no padding). See [`crate::selector`] for names and id prefixes.

use std::fmt;
use std::str::FromStr;

use data_encoding::{Encoding, HEXLOWER, Specification};
use sha2::{Digest as _, Sha256};
use std::sync::LazyLock;

use crate::wire;

/// Size of an object id in bytes.
pub const ID_BYTES: usize = 16;
/// Length of an object id's text form.
pub const ID_CHARS: usize = 26;
/// Number of characters of an id that tables show. It is also the shortest id prefix that can select an
/// object of a kind that has names.
pub const SHORT_ID_CHARS: usize = 12;

static BASE32_LOWER: LazyLock<Encoding> = LazyLock::new(|| {
    let mut spec = Specification::new();
    spec.symbols.push_str("abcdefghijklmnopqrstuvwxyz234567");
    // Trailing bits must be 0. Otherwise one id would have several spellings.
    spec.encoding()
        .expect("the RFC 4648 alphabet is a valid specification")
});

/// Returns the lowercase base32 encoding used for ids and join tokens.
pub fn base32_lower() -> &'static Encoding {
    &BASE32_LOWER
}

/// An error from parsing an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseIdError {
    /// The text is not a valid encoding of an id.
    #[error("'{text}' is not a {kind} id: expected {ID_CHARS} characters of a-z and 2-7")]
    Text {
        /// The expected kind of id.
        kind: &'static str,
        /// The input, truncated to 64 characters.
        text: String,
    },
    /// The id's protobuf field has the wrong number of bytes.
    #[error("invalid {kind} id: expected {ID_BYTES} bytes, got {got}")]
    Length {
        /// The expected kind of id.
        kind: &'static str,
        /// The actual length in bytes.
        got: usize,
    },
}

macro_rules! object_ids {
    ($($(#[$doc:meta])* $name:ident = $kind:literal;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name([u8; ID_BYTES]);

        impl $name {
            /// Creates the id from random bytes chosen by the caller.
            pub const fn from_bytes(bytes: [u8; ID_BYTES]) -> Self {
                Self(bytes)
            }

            /// Returns the id's bytes.
            pub const fn as_bytes(&self) -> &[u8; ID_BYTES] {
                &self.0
            }

            /// Returns the id as a byte vector for a protobuf field.
            pub fn to_wire(self) -> Vec<u8> {
                self.0.to_vec()
            }

            /// Returns the short prefix that is shown in tables.
            pub fn short(&self) -> String {
                self.to_string()[..SHORT_ID_CHARS].to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&BASE32_LOWER.encode(&self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;
            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let invalid = || ParseIdError::Text { kind: $kind, text: text.chars().take(64).collect() };
                if text.len() != ID_CHARS {
                    return Err(invalid());
                }
                let bytes = BASE32_LOWER.decode(text.as_bytes()).map_err(|_| invalid())?;
                Ok(Self(bytes.try_into().map_err(|_| invalid())?))
            }
        }

        impl TryFrom<&[u8]> for $name {
            type Error = ParseIdError;
            fn try_from(bytes: &[u8]) -> Result<Self, ParseIdError> {
                let array = bytes.try_into().map_err(|_| ParseIdError::Length { kind: $kind, got: bytes.len() })?;
                Ok(Self(array))
            }
        }
    )*};
}

object_ids! {
    /// A cluster's permanent id: the `O=` of every certificate and the trust domain of every SPIFFE id.
    ClusterId = "cluster";
    /// The id of a node (one daemon with one role on one host), and the `CN=` of its certificate.
    NodeId = "node";
    /// The id of a service.
    ServiceId = "service";
    /// The id of a task, which is one attempt to run one replica of a service.
    TaskId = "task";
    /// The id of a secret.
    SecretId = "secret";
    /// The id of a volume.
    VolumeId = "volume";
    /// The id of an image in the cluster's image store.
    ImageId = "image";
    /// The id of a join token.
    JoinTokenId = "token";
    /// The id of a client's request, which stays the same across retries.
    RequestId = "request";
}

impl ImageId {
    /// The image of an assigned task whose spec is withheld, because its stack has exceeded its share of the node. No such
    /// image is ever sent, so a worker of any release rejects the task.
    pub const WITHHELD: Self = Self::from_bytes([0; ID_BYTES]);
}

/// A Raft member id. Ids are never reused, so a voter that lost its store cannot rejoin as the same member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MemberId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The SHA-256 of a public key's DER SubjectPublicKeyInfo (RFC 5280 §4.1.2.7). It identifies a caller.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId([u8; 32]);

impl KeyId {
    /// Computes the id from a DER SubjectPublicKeyInfo.
    pub fn of_spki(spki_der: &[u8]) -> Self {
        Self(Sha256::digest(spki_der).into())
    }

    /// Wraps an id that was computed elsewhere.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the id's bytes.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the id as a byte vector for a protobuf field.
    pub fn to_wire(self) -> Vec<u8> {
        self.0.to_vec()
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyId({})", &HEXLOWER.encode(&self.0[..8]))
    }
}

impl TryFrom<&[u8]> for KeyId {
    type Error = ParseIdError;
    fn try_from(bytes: &[u8]) -> Result<Self, ParseIdError> {
        let kind = "key";
        let got = bytes.len();
        let array = bytes.try_into().map_err(|_| ParseIdError::Length { kind, got });
        array.map(Self)
    }
}

/// An OCI content digest: `sha256:<64 hex>` (image-spec, descriptor.md, "Digests"). Only SHA-256 is
/// supported, so that the same content cannot have two different digests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest([u8; 32]);

impl Digest {
    /// Computes the digest of these bytes.
    pub fn of(content: &[u8]) -> Self {
        Self(Sha256::digest(content).into())
    }

    /// Wraps a SHA-256 that was computed elsewhere.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the raw SHA-256 hash.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the 64 hex characters without the algorithm, as used for file names in a blob directory.
    pub fn hex(&self) -> String {
        HEXLOWER.encode(&self.0)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Digest(sha256:{}…)", &self.hex()[..12])
    }
}

/// An error from parsing a digest that is not `sha256:<64 lower-case hex>`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a digest: expected sha256: and 64 lower-case hex characters")]
pub struct ParseDigestError(String);

impl FromStr for Digest {
    type Err = ParseDigestError;
    fn from_str(text: &str) -> Result<Self, ParseDigestError> {
        let invalid = || ParseDigestError(text.chars().take(80).collect());
        let hex = text.strip_prefix("sha256:").ok_or_else(invalid)?;
        let bytes = HEXLOWER.decode(hex.as_bytes()).map_err(|_| invalid())?;
        Ok(Self(bytes.try_into().map_err(|_| invalid())?))
    }
}

/// A node's role. Each node has one role; a host may run one node of each role.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// Replicates the state and makes scheduling decisions.
    Manager,
    /// The role of a node that runs tasks.
    Worker,
    /// A person or script that administers the cluster.
    User,
    /// A manager daemon that is waiting to be promoted.
    Standby,
}

impl Role {
    /// Every role.
    pub const ALL: [Role; 4] = [Role::Manager, Role::Worker, Role::User, Role::Standby];

    /// Returns the role's name, as used in a certificate's `OU=` and on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            Role::Manager => "manager",
            Role::Worker => "worker",
            Role::User => "user",
            Role::Standby => "standby",
        }
    }

    /// Converts the role to its protobuf form.
    pub const fn to_wire(self) -> wire::Role {
        match self {
            Role::Manager => wire::Role::Manager,
            Role::Worker => wire::Role::Worker,
            Role::User => wire::Role::User,
            Role::Standby => wire::Role::Standby,
        }
    }

    /// Converts a protobuf role. Returns `None` if it is unspecified.
    pub fn from_wire(wire: wire::Role) -> Option<Self> {
        Role::ALL.into_iter().find(|role| role.to_wire() == wire)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// An error from parsing a [`Role`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a role: manager, worker, user or standby")]
pub struct ParseRoleError(String);

impl FromStr for Role {
    type Err = ParseRoleError;
    fn from_str(text: &str) -> Result<Self, ParseRoleError> {
        Role::ALL
            .into_iter()
            .find(|role| role.as_str() == text)
            .ok_or_else(|| ParseRoleError(text.chars().take(32).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_id_round_trips_through_its_text_form() {
        let id = NodeId::from_bytes([0xA5; ID_BYTES]);
        assert_eq!(id.to_string().len(), ID_CHARS);
        assert_eq!(id.to_string().parse::<NodeId>(), Ok(id));
    }

    #[test]
    fn object_id_in_non_canonical_encoding_is_rejected() {
        let text = NodeId::from_bytes([0; ID_BYTES]).to_string();
        let mut twin = text.clone();
        twin.pop();
        twin.push('b'); // differs only in the trailing bits
        assert!(twin.parse::<NodeId>().is_err());
        assert!(text.to_uppercase().parse::<NodeId>().is_err());
    }

    #[test]
    fn digest_parser_accepts_only_lowercase_sha256() {
        let text = Digest::of(b"x").to_string();
        assert_eq!(text.parse::<Digest>(), Ok(Digest::of(b"x")));
        for bad in [
            text.to_uppercase(),
            text.replace("sha256", "sha512"),
            text[..70].to_owned(),
            String::new(),
        ] {
            assert!(bad.parse::<Digest>().is_err(), "{bad}");
        }
    }
}
