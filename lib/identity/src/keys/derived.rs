//! Keys that are derived from a shared secret, so that they need not be stored.

use rcgen::{KeyPair, PKCS_ED25519};
use ring::hkdf::{HKDF_SHA256, Salt};
use rustls_pki_types::PrivatePkcs8KeyDer;
use zeroize::Zeroizing;

/// The PKCS#8 prefix of an Ed25519 key, before its 32 bytes (RFC 8410 §7).
const PKCS8_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// Derives an Ed25519 key with HKDF-SHA256. `salt` names the key's purpose.
pub(crate) fn derive_key(salt: &[u8], secret: &[u8], info: &[&[u8]]) -> Result<KeyPair, rcgen::Error> {
    let mut pkcs8 = Zeroizing::new([0; PKCS8_PREFIX.len() + 32]);
    pkcs8[..PKCS8_PREFIX.len()].copy_from_slice(&PKCS8_PREFIX);
    let extracted = Salt::new(HKDF_SHA256, salt).extract(secret);
    let expanded = extracted.expand(info, HKDF_SHA256);
    let filled = expanded.and_then(|key| key.fill(&mut pkcs8[PKCS8_PREFIX.len()..]));
    filled.map_err(|_| rcgen::Error::RingUnspecified)?;
    let key = PrivatePkcs8KeyDer::from(pkcs8.as_slice());
    KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ED25519)
}
