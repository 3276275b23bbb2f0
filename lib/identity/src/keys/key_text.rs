//! The text form of keys that users store: base32 of the key and a 4-byte checksum that detects typos.

use bulkhead_proto::ids::base32_lower;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use bulkhead_platform::locked_memory::LockedMemory;

const CHECK_BYTES: usize = 4;

/// Encodes a key as text that begins with `prefix`. `hash` provides the checksum, so it must cover both the
/// prefix and the key.
pub(crate) fn write(prefix: &str, key: &[u8; 32], hash: Sha256) -> Zeroizing<String> {
    let mut bytes = Zeroizing::new([0; 32 + CHECK_BYTES]);
    bytes[..32].copy_from_slice(key);
    bytes[32..].copy_from_slice(&hash.finalize()[..CHECK_BYTES]);
    let text = Zeroizing::new(base32_lower().encode(bytes.as_slice()));
    Zeroizing::new(format!("{prefix}{}", text.as_str()))
}

/// Decodes a key whose prefix has been stripped. Returns `None` if the length or checksum is wrong.
pub(crate) fn read(text: &str, hash: impl FnOnce(&[u8; 32]) -> Sha256) -> Option<LockedMemory<[u8; 32]>> {
    let bytes = Zeroizing::new(base32_lower().decode(text.as_bytes()).ok()?);
    let (key, check) = bytes.split_at_checked(32)?;
    let key = LockedMemory::from_slice(key)?;
    let wanted = hash(&key).finalize();
    bool::from(wanted[..CHECK_BYTES].ct_eq(check)).then_some(key)
}
