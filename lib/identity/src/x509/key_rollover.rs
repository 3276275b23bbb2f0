//! Key rollover: how a node that pinned an older key of a manager recognizes the manager's new key.
//!
//! A node that was offline while the managers renewed knows only their old keys. So whenever a manager
//! changes its key, the old key signs a rollover note that names the new one, and the manager presents these
//! notes with its certificate in the handshake. A note is a self-signed certificate of the old key whose
//! subject is the id of the next key.
//!
//! Notes prove nothing about the cluster, because anyone with an old key can write one. They only transfer
//! trust from a key to its successor, so an untrusted key cannot make another key trusted.

use bulkhead_proto::KeyId;
use rcgen::{CertificateParams, DistinguishedName, DnType};
use rustls_pki_types::CertificateDer;
use x509_parser::oid_registry::OID_X509_COMMON_NAME;

use crate::x509::certificate::{attributes, parse};
use crate::{KeyError, PrivateKey};

/// Number of earlier keys for which a manager keeps a certificate in which that key signs its successor. A
/// node that knows only even older keys needs `node update --manager`. With the default 90-day certificates,
/// the kept keys cover more than 12 years. Each adds about 400 bytes to the key file and to a TLS handshake between
/// nodes, both of which are limited to 64 KiB.
pub const MAX_ROLLOVER_NOTES: usize = 100;
/// Number of key rollover notes that release 0.1 accepts in a handshake or a key file.
pub const COMPATIBLE_ROLLOVER_NOTES: usize = 16;

/// Creates a key rollover note: a certificate in which the key `old` names `next` as its successor.
pub(crate) fn sign_note(old: &PrivateKey, next: KeyId) -> Result<Vec<u8>, KeyError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, next.to_string());
    let note = params.self_signed(old).map_err(|_| KeyError::Sign)?;
    Ok(note.der().to_vec())
}

/// Returns whether `der` is a key rollover note, in which an old key names its successor. Unlike the other certificates
/// in a chain, a note names no cluster.
pub(crate) fn is_note(der: &[u8]) -> bool {
    parse_note(der).is_some()
}

/// Returns a peer's current `key` followed by its earlier keys, newest first. An earlier key counts only if
/// it signed a certificate (a rollover note) that names its successor. At most [`MAX_ROLLOVER_NOTES`] notes
/// are read.
pub fn key_lineage<'a>(key: KeyId, presented: &'a [CertificateDer<'a>]) -> Vec<KeyId> {
    let mut notes: Vec<KeyRolloverCertificate> = presented
        .iter()
        .filter_map(|der| parse_note(der))
        .take(MAX_ROLLOVER_NOTES)
        .collect();
    let mut keys = vec![key];
    while let Some(newest) = keys.last().map(KeyId::to_string)
        && let Some(at) = notes.iter().position(|note| note.next == newest)
    {
        let note = notes.swap_remove(at);
        // Skip a note with an invalid signature. It has been removed, so the loop terminates.
        if parse(note.der).is_ok_and(|x509| x509.verify_signature(None).is_ok()) {
            keys.push(note.signer);
        }
    }
    keys
}

struct KeyRolloverCertificate<'a> {
    der: &'a [u8],
    signer: KeyId,
    next: String,
}

fn parse_note(der: &[u8]) -> Option<KeyRolloverCertificate<'_>> {
    // The subject of an intermediate CA, and so of its cross-certificate, may also be a common name alone.
    let x509 = parse(der).ok().filter(|x509| !x509.is_ca())?;
    let [next] = attributes(x509.subject(), [OID_X509_COMMON_NAME])?;
    Some(KeyRolloverCertificate {
        der,
        signer: KeyId::of_spki(x509.public_key().raw),
        next: next.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys<const N: usize>() -> [PrivateKey; N] {
        std::array::from_fn(|_| PrivateKey::generate().expect("random"))
    }

    fn signed_notes(notes: &[(&PrivateKey, &PrivateKey)]) -> Vec<CertificateDer<'static>> {
        let note =
            |(old, next): &(&PrivateKey, &PrivateKey)| sign_note(old, next.key_id()).expect("signed").into();
        notes.iter().map(note).collect()
    }

    #[test]
    fn new_peer_key_is_trusted_if_a_known_earlier_key_signed_it() {
        let [first, second, third, other] = keys();
        let ids = |keys: &[&PrivateKey]| keys.iter().map(|key| key.key_id()).collect::<Vec<_>>();
        let all = signed_notes(&[(&first, &second), (&second, &third)]);
        assert_eq!(key_lineage(third.key_id(), &all), ids(&[&third, &second, &first]));
        assert_eq!(key_lineage(second.key_id(), &all), ids(&[&second, &first]));
        assert_eq!(key_lineage(other.key_id(), &all), ids(&[&other]));
        assert_eq!(key_lineage(third.key_id(), &all[..1]), ids(&[&third]), "a gap");
    }

    #[test]
    fn forged_key_rollover_signature_is_ignored() {
        let [old, next] = keys();
        let mut forged = signed_notes(&[(&old, &next)])[0].to_vec();
        let last = forged.len() - 1;
        forged[last] ^= 1;
        assert!(is_note(&forged));
        assert_eq!(key_lineage(next.key_id(), &[forged.into()]), [next.key_id()]);
    }

    #[test]
    fn verification_of_a_key_rollover_chain_terminates_if_the_chain_is_cyclic_or_very_long() {
        let [one, two] = keys();
        let circle = signed_notes(&[(&one, &two), (&two, &one)]);
        assert_eq!(
            key_lineage(one.key_id(), &circle),
            [one.key_id(), two.key_id(), one.key_id()]
        );
        let keys = keys::<{ MAX_ROLLOVER_NOTES + 3 }>();
        let pairs: Vec<_> = keys.windows(2).map(|pair| (&pair[0], &pair[1])).collect();
        let long = signed_notes(&pairs[pairs.len() - MAX_ROLLOVER_NOTES..]);
        assert_eq!(
            key_lineage(keys[MAX_ROLLOVER_NOTES + 2].key_id(), &long).len(),
            MAX_ROLLOVER_NOTES + 1
        );
    }
}
