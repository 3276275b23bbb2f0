//! How a node that knows only an older key of a manager recognises that manager's new key.
//!
//! A node that was off while the managers renewed knows only their old keys. So whenever a manager takes a new key, the old key
//! signs a note that names the new one, and the manager shows these notes in every handshake, beside its certificate. A note is a
//! self-signed certificate of the old key whose subject is the id of the next key.
//!
//! Notes prove nothing about the cluster: whoever has an old key can write any note. They only pass the trust in a key on to its
//! successor, so a key that is no longer trusted cannot make another one trusted.

use bulkhead_proto::KeyId;
use rcgen::{CertificateParams, DistinguishedName, DnType};
use rustls_pki_types::CertificateDer;
use x509_parser::oid_registry::OID_X509_COMMON_NAME;

use crate::certificate::{attributes, parse};
use crate::{Key, KeyError};

/// Notes that a manager keeps: who knows only older keys of it joins again. With the usual certificates, of 90 days, these
/// are more than two years; each costs a handshake between managers about 350 bytes.
pub(crate) const NOTES: usize = 16;

/// The note by which `old` names the key that follows it.
pub(crate) fn note(old: &Key, next: KeyId) -> Result<Vec<u8>, KeyError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, next.to_string());
    let note = params.self_signed(old).map_err(|_| KeyError::Sign)?;
    Ok(note.der().to_vec())
}

/// Whether it is a note. All other certificates of a chain name a cluster.
pub(crate) fn is_note(der: &[u8]) -> bool {
    read(der).is_some()
}

/// The keys that a peer proved, newest first: `key`, and those before it of which each named the next. At most
/// [`NOTES`] notes are looked at.
pub(crate) fn lineage<'a>(key: KeyId, shown: &'a [CertificateDer<'a>]) -> Vec<KeyId> {
    let mut notes: Vec<Note> = shown.iter().filter_map(|der| read(der)).take(NOTES).collect();
    let mut keys = vec![key];
    while let Some(newest) = keys.last().copied()
        && let Some(at) = notes.iter().position(|note| note.next == newest.to_string())
    {
        let note = notes.swap_remove(at);
        // A note that its key did not sign is passed over; it was taken out, so the loop ends.
        if parse(note.der).is_ok_and(|x509| x509.verify_signature(None).is_ok()) {
            keys.push(note.by);
        }
    }
    keys
}

struct Note<'a> {
    der: &'a [u8],
    by: KeyId,
    next: String,
}

fn read(der: &[u8]) -> Option<Note<'_>> {
    let x509 = parse(der).ok()?;
    let [next] = attributes(x509.subject(), [OID_X509_COMMON_NAME])?;
    Some(Note {
        der,
        by: KeyId::of_spki(x509.public_key().raw),
        next: next.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys<const N: usize>() -> [Key; N] {
        std::array::from_fn(|_| Key::generate().expect("random"))
    }

    fn shown(notes: &[(&Key, &Key)]) -> Vec<CertificateDer<'static>> {
        let note = |(old, next): &(&Key, &Key)| note(old, next.key_id()).expect("signed").into();
        notes.iter().map(note).collect()
    }

    #[test]
    fn a_key_leads_back_over_those_that_each_named_the_next() {
        let [first, second, third, other] = keys();
        let ids = |keys: &[&Key]| keys.iter().map(|key| key.key_id()).collect::<Vec<_>>();
        let all = shown(&[(&first, &second), (&second, &third)]);
        assert_eq!(lineage(third.key_id(), &all), ids(&[&third, &second, &first]));
        assert_eq!(lineage(second.key_id(), &all), ids(&[&second, &first]));
        assert_eq!(lineage(other.key_id(), &all), ids(&[&other]));
        assert_eq!(lineage(third.key_id(), &all[..1]), ids(&[&third]), "a gap");
    }

    #[test]
    fn a_note_that_its_key_did_not_sign_leads_nowhere() {
        let [old, next] = keys();
        let mut forged = shown(&[(&old, &next)])[0].to_vec();
        let last = forged.len() - 1;
        forged[last] ^= 1;
        assert!(is_note(&forged));
        assert_eq!(lineage(next.key_id(), &[forged.into()]), [next.key_id()]);
    }

    #[test]
    fn keys_that_name_each_other_come_to_an_end() {
        let [one, two] = keys();
        let circle = shown(&[(&one, &two), (&two, &one)]);
        assert_eq!(
            lineage(one.key_id(), &circle),
            [one.key_id(), two.key_id(), one.key_id()]
        );
        let keys = keys::<{ NOTES + 3 }>();
        let pairs: Vec<_> = keys.windows(2).map(|pair| (&pair[0], &pair[1])).collect();
        let long = shown(&pairs[pairs.len() - NOTES..]);
        assert_eq!(lineage(keys[NOTES + 2].key_id(), &long).len(), NOTES + 1);
    }
}
