//! Join tokens: `BULKHEAD-1-<digest of the root>-<hints>-<secret>`, each part in base32. The hints are optional.
//! A login token has the same format, with the role `user` in its hints.
//!
//! The digest is the SHA-256 of the root certificate's DER. A joining node fetches the root over a connection
//! that it cannot verify yet and compares it with the digest. Only then does it send the secret, over a
//! verified connection, so an impostor never receives it.
//!
//! A token may also have a [`JoinTrustPin`], which follows the digest in the same part.
//!
//! The [`JoinTokenMetadata`] are not authenticated. A forged address cannot present the root, and the managers check the role.

mod file;
mod hints;

use std::fmt;
use std::str::FromStr;

use bulkhead_proto::Digest;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::limits::MAX_JOIN_TOKEN_BYTES;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

pub use self::file::JoinTokenFile;
pub use self::hints::JoinTokenMetadata;

/// Size of a join token's secret: 128 random bits, which cannot be guessed even without rate limiting.
pub const JOIN_TOKEN_SECRET_BYTES: usize = 16;

const PREFIX: &str = "BULKHEAD";
const VERSION: &str = "1";

/// The secret part of a join token. It is zeroized on drop and never printed.
pub struct JoinTokenSecret(Zeroizing<[u8; JOIN_TOKEN_SECRET_BYTES]>);

impl JoinTokenSecret {
    /// Wraps random bytes that the caller generated.
    pub fn new(bytes: Zeroizing<[u8; JOIN_TOKEN_SECRET_BYTES]>) -> Self {
        Self(bytes)
    }

    /// Reads a secret from a request.
    ///
    /// # Errors
    /// Fails if the length is wrong.
    pub fn from_wire(bytes: &[u8]) -> Result<Self, JoinTokenError> {
        let array: [u8; JOIN_TOKEN_SECRET_BYTES] = bytes.try_into().map_err(|_| JoinTokenError::Secret)?;
        Ok(Self(Zeroizing::new(array)))
    }

    /// Returns the join token's raw secret. Use it only to build the enrollment request.
    pub fn expose(&self) -> &[u8; JOIN_TOKEN_SECRET_BYTES] {
        &self.0
    }

    /// Returns the hash that the cluster stores instead of the secret.
    pub fn hash(&self) -> [u8; 32] {
        Sha256::digest(self.0.as_slice()).into()
    }

    /// Returns whether this secret has the given hash, comparing in constant time.
    pub fn matches(&self, hash: &[u8]) -> bool {
        self.hash().as_slice().ct_eq(hash).into()
    }
}

impl fmt::Debug for JoinTokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinTokenSecret(…)")
    }
}

/// The trust metadata from which a new worker or a user's machine starts. The client that requests a token adds it from
/// the metadata that it has verified, so the managers do not choose it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JoinTrustPin {
    /// The digest of a TUF root. The worker accepts only this root and its successors.
    pub root_digest: Digest,
    /// The lowest version of the trust policy that the worker accepts.
    pub policy_version: u64,
}

impl JoinTrustPin {
    /// Returns the pin as 40 bytes.
    pub fn encode(self) -> Vec<u8> {
        [
            &self.root_digest.as_bytes()[..],
            &self.policy_version.to_be_bytes()[..],
        ]
        .concat()
    }

    /// Parses the output of [`Self::encode`]. Returns `None` for any other length.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (digest, version) = bytes.split_first_chunk::<32>()?;
        Some(Self {
            root_digest: Digest::from_bytes(*digest),
            policy_version: u64::from_be_bytes(version.try_into().ok()?),
        })
    }
}

/// A join token, which a user copies from a manager to a new node.
#[derive(Debug)] // the digest is public
pub struct JoinToken {
    root_digest: [u8; 32],
    trust_pin: Option<JoinTrustPin>,
    secret: JoinTokenSecret,
    hints: Option<JoinTokenMetadata>,
}

impl JoinToken {
    /// Creates a token for the cluster with this root certificate.
    pub fn new(root_der: &[u8], secret: JoinTokenSecret) -> Self {
        Self {
            root_digest: Sha256::digest(root_der).into(),
            trust_pin: None,
            secret,
            hints: None,
        }
    }

    /// Adds the cluster id, role and manager addresses to the token, so that a machine can join without further
    /// arguments.
    #[must_use]
    pub fn with_hints(self, hints: JoinTokenMetadata) -> Self {
        let hints = Some(hints);
        Self { hints, ..self }
    }

    /// Pins the trust metadata from which a worker that joins with this token starts.
    #[must_use]
    pub fn with_trust_pin(self, pin: JoinTrustPin) -> Self {
        let trust_pin = Some(pin);
        Self { trust_pin, ..self }
    }

    /// Returns the trust metadata that the token pins.
    pub fn trust_pin(&self) -> Option<JoinTrustPin> {
        self.trust_pin
    }

    /// Returns the cluster, the role and the managers' addresses, if the join token contains them.
    pub fn hints(&self) -> Option<&JoinTokenMetadata> {
        self.hints.as_ref()
    }

    /// Returns whether the root certificate `root_der` matches the digest in this join token. Check this
    /// before sending the token's secret to a server.
    pub fn matches_root(&self, root_der: &[u8]) -> bool {
        Sha256::digest(root_der)
            .as_slice()
            .ct_eq(&self.root_digest)
            .into()
    }

    /// Returns the secret part of the join token.
    pub fn secret(&self) -> &JoinTokenSecret {
        &self.secret
    }

    /// Returns the join token as text, including its secret. The type does not implement `Display`, so that a
    /// token is never logged by accident.
    pub fn to_text(&self) -> Zeroizing<String> {
        let secret = Zeroizing::new(base32_lower().encode(self.secret.expose()));
        let pin = self.trust_pin.map(JoinTrustPin::encode).unwrap_or_default();
        let digest = base32_lower().encode(&[&self.root_digest[..], &pin[..]].concat());
        let hints = self
            .hints
            .as_ref()
            .map(|hints| hints.encode() + "-")
            .unwrap_or_default();
        Zeroizing::new(format!("{PREFIX}-{VERSION}-{digest}-{hints}{}", secret.as_str()))
    }
}

/// An error from parsing a join token. It omits the input, which may contain most of a real token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    /// The text is too long.
    #[error(
        "join token too long (the limit is {MAX_JOIN_TOKEN_BYTES} characters); check that the file contains only the \
     token"
    )]
    TooLong,
    /// The prefix or the number of parts is wrong.
    #[error(
        "a join token has the form {PREFIX}-{VERSION}-<root digest>-<addresses>-<secret>; copy the whole token"
    )]
    Format,
    /// The token's version is not supported.
    #[error("the join token's version is not {VERSION}; use a binary of the same version as the cluster")]
    Version,
    /// The join token's root CA digest does not decode.
    #[error("the root CA digest in the join token is mistyped: expected 52 or 116 characters of a-z and 2-7")]
    Digest,
    /// The part of the join token with the cluster id, role and manager addresses does not decode.
    #[error("the addresses in the join token are corrupt; copy the whole token again")]
    Hints,
    /// The join token's secret does not decode.
    #[error("the join token's secret is mistyped: expected 26 characters of a-z and 2-7")]
    Secret,
}

impl FromStr for JoinToken {
    type Err = JoinTokenError;

    /// Parses a token, ignoring surrounding whitespace such as a file's final newline.
    fn from_str(text: &str) -> Result<Self, JoinTokenError> {
        if text.len() > MAX_JOIN_TOKEN_BYTES {
            return Err(JoinTokenError::TooLong);
        }
        let parts: Vec<&str> = text.trim().split('-').collect();
        let (version, digest, hints, secret) = match parts[..] {
            [PREFIX, version, digest, secret] => (version, digest, None, secret),
            [PREFIX, version, digest, hints, secret] => (version, digest, Some(hints), secret),
            _ => return Err(JoinTokenError::Format),
        };
        if version != VERSION {
            return Err(JoinTokenError::Version);
        }
        let decode = |part: &str| base32_lower().decode(part.as_bytes());
        let digest = decode(digest).map_err(|_| JoinTokenError::Digest)?;
        let (root_digest, pin) = digest.split_first_chunk::<32>().ok_or(JoinTokenError::Digest)?;
        let trust_pin = match pin {
            [] => None,
            pin => Some(JoinTrustPin::decode(pin).ok_or(JoinTokenError::Digest)?),
        };
        let secret = decode(secret).map_err(|_| JoinTokenError::Secret)?;
        let secret = JoinTokenSecret::from_wire(&Zeroizing::new(secret))?;
        Ok(Self {
            root_digest: *root_digest,
            trust_pin,
            secret,
            hints: hints
                .map(|hints| JoinTokenMetadata::decode(hints).ok_or(JoinTokenError::Hints))
                .transpose()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn join_token() -> JoinToken {
        JoinToken::new(
            b"a root",
            JoinTokenSecret::new(Zeroizing::new([0xC3; JOIN_TOKEN_SECRET_BYTES])),
        )
    }

    #[test]
    fn join_token_round_trips_through_text() {
        let text = join_token().to_text();
        for written in [text.to_string(), format!("{}\n", text.as_str())] {
            let read: JoinToken = written.parse().expect("our own text");
            assert!(read.matches_root(b"a root") && !read.matches_root(b"another root"));
            assert!(read.secret().matches(&join_token().secret().hash()));
        }
    }

    #[test]
    fn malformed_join_token_reports_specific_error() {
        let text = join_token().to_text().to_string();
        let parts: Vec<&str> = text.split('-').collect();
        let (digest, secret) = (parts[2], parts[3]);
        let check = |text: &str, error| assert_eq!(text.parse::<JoinToken>().expect_err(text), error);
        check("", JoinTokenError::Format);
        check("SWMTKN-1-aaaa-bbbb", JoinTokenError::Format);
        check(&text[..text.len() - 27], JoinTokenError::Format);
        check(&format!("{text}-{secret}"), JoinTokenError::Hints);
        check(&format!("{text}-{secret}-{secret}"), JoinTokenError::Format);
        check(&format!("BULKHEAD--{digest}-{secret}"), JoinTokenError::Version);
        check(&format!("BULKHEAD-2-{digest}-{secret}"), JoinTokenError::Version);
        check(
            &format!("BULKHEAD-1-{}-{secret}", digest.to_uppercase()),
            JoinTokenError::Digest,
        );
        check(
            &format!("BULKHEAD-1-{}-{secret}", &digest[1..]),
            JoinTokenError::Digest,
        );
        check(&format!("BULKHEAD-1-{digest}-"), JoinTokenError::Secret);
        check(
            &format!("BULKHEAD-1-{digest}-{secret}{secret}"),
            JoinTokenError::Secret,
        );
        check(
            &format!("BULKHEAD-1-{digest}-{}", secret.replace('y', "1")),
            JoinTokenError::Secret,
        );
        check(
            &format!("BULKHEAD-1-{digest}-{}\0", &secret[1..]),
            JoinTokenError::Secret,
        );
        check(&"x".repeat(1 << 20), JoinTokenError::TooLong);
    }

    #[test]
    fn join_token_with_many_long_addresses_stays_within_size_limit() {
        let addresses = (0..40).map(|number| format!("{}{number}:7443", "m".repeat(200)));
        let cluster = bulkhead_proto::ClusterId::from_bytes([7; 16]);
        let hints = JoinTokenMetadata {
            is_for_named_worker: true,
            ..JoinTokenMetadata::new(cluster, bulkhead_proto::Role::Worker, addresses)
        };
        let pin = JoinTrustPin {
            root_digest: Digest::of(b"a TUF root"),
            policy_version: 7,
        };
        let parsed: JoinToken = join_token()
            .with_hints(hints.clone())
            .with_trust_pin(pin)
            .to_text()
            .parse()
            .expect("valid");
        assert_eq!(parsed.hints(), Some(&hints));
        assert_eq!(hints.managers.len(), 2);
        assert!(parsed.trust_pin() == Some(pin) && parsed.matches_root(b"a root"));
    }

    #[test]
    fn join_token_secret_does_not_match_hash_of_other_secret() {
        let hash = join_token().secret().hash();
        for (at, bit) in [(0, 1), (JOIN_TOKEN_SECRET_BYTES - 1, 0x80)] {
            let mut near = [0xC3; JOIN_TOKEN_SECRET_BYTES];
            near[at] ^= bit;
            assert!(!JoinTokenSecret::new(Zeroizing::new(near)).matches(&hash));
        }
        assert!(!join_token().secret().matches(&hash[..31]));
        assert!(!join_token().secret().matches(&[]));
    }

    #[test]
    fn join_token_debug_output_and_errors_omit_secret() {
        let text = join_token().to_text().to_string();
        let secret = text.rsplit('-').next().expect("a last part").to_owned();
        let mistyped = format!("{text}x")
            .parse::<JoinToken>()
            .expect_err("one character too many");
        for printed in [
            format!("{:?}", join_token()),
            format!("{:?}", join_token().secret()),
            format!("{mistyped} {mistyped:?}"),
        ] {
            assert!(!printed.contains(&secret), "{printed}");
        }
    }

    proptest! {
        #[test]
        fn join_token_parser_never_panics_on_arbitrary_text(text in ".{0,300}") {
            let _ = text.parse::<JoinToken>(); // must not panic
        }

        #[test]
        fn any_join_token_round_trips_through_text(root in any::<[u8; 32]>(), secret in any::<[u8; JOIN_TOKEN_SECRET_BYTES]>()) {
            let text = JoinToken::new(&root, JoinTokenSecret::new(Zeroizing::new(secret))).to_text();
            prop_assert!(text.len() <= MAX_JOIN_TOKEN_BYTES);
            let read: JoinToken = text.parse().expect("our own text");
            prop_assert!(read.matches_root(&root));
            prop_assert_eq!(read.secret().expose(), &secret);
        }
    }
}
