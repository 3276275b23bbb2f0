//! The text form of keys that people keep: base32 of the key and a checksum of four bytes, which reveals typing mistakes.

use bulkhead_proto::ids::base32_lower;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use crate::Unswapped;

const CHECK_BYTES: usize = 4;

/// The text of a key, after these words; `hash` is over all that the text says.
pub(crate) fn write(words: &str, key: &[u8; 32], hash: Sha256) -> Zeroizing<String> {
    let mut bytes = Zeroizing::new([0; 32 + CHECK_BYTES]);
    bytes[..32].copy_from_slice(key);
    bytes[32..].copy_from_slice(&hash.finalize()[..CHECK_BYTES]);
    let text = Zeroizing::new(base32_lower().encode(bytes.as_slice()));
    Zeroizing::new(format!("{words}{}", text.as_str()))
}

/// The key of a text without its words; nothing where a character is wrong, missing or too many.
pub(crate) fn read(text: &str, hash: impl FnOnce(&[u8; 32]) -> Sha256) -> Option<Unswapped<[u8; 32]>> {
    let bytes = Zeroizing::new(base32_lower().decode(text.as_bytes()).ok()?);
    let (key, check) = bytes.split_at_checked(32)?;
    let key = Unswapped::copied(key)?;
    let wanted = hash(&key).finalize();
    bool::from(wanted[..CHECK_BYTES].ct_eq(check)).then_some(key)
}
