//! The history of the managers: how a manager that was offline recognizes a manager that has joined meanwhile.
//!
//! Whenever the managers change, the leader signs the new list with its own node key. A reader starts with the
//! managers in its own state, and accepts each later list that a manager of the previous one has signed. The root CA's
//! key therefore signs no list, and neither does a manager whose removal the reader has seen.

use bulkhead_proto::KeyId;
use bulkhead_proto::wire::{ManagerAddress, ManagerHistory, ManagerListVersion, SignedManagerList};
use prost::Message as _;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls_pki_types::CertificateDer;

use crate::tls::pinned_keys::has_any_key;
use crate::x509::key_rollover::{is_note, key_lineage};
use crate::{Credentials, KeyError};

/// Maximum size of a history. The oldest lists are dropped to stay below it.
pub const MAX_HISTORY_BYTES: usize = 48 << 10;
/// Maximum number of lists in a history. The replacement of a manager takes two.
const MAX_LISTS: usize = 32;
/// Number of its newest key rollover notes that a signer adds. They link its key to the one in an earlier list.
const NOTES_PER_SIGNER: usize = 32;
/// Maximum number of key rollover notes in a history.
const MAX_NOTES: usize = 2 * NOTES_PER_SIGNER;
/// Size of an uncompressed P-256 point, with which a `SubjectPublicKeyInfo` ends.
const POINT_BYTES: usize = 65;

/// Returns whether the newest list in `history` has the same members as `current`, at the same addresses. Key renewals
/// need no new list, because rollover notes cover them.
pub fn is_recorded(history: &ManagerHistory, current: &ManagerListVersion) -> bool {
    fn summary(manager: &ManagerAddress) -> (&[u8], u64, &str, bool) {
        let is_quarantined = manager.keys.is_empty();
        (
            manager.node_id.as_slice(),
            manager.member_id,
            manager.address.as_str(),
            is_quarantined,
        )
    }
    history.lists.last().and_then(decode).is_some_and(|newest| {
        let recorded = newest.managers.iter().map(summary);
        newest.epoch == current.epoch && recorded.eq(current.managers.iter().map(summary))
    })
}

/// Returns `history` with `current` as its newest list, signed by `signer`.
///
/// # Errors
/// Fails if signing fails.
pub fn append(
    mut history: ManagerHistory,
    current: &ManagerListVersion,
    signer: &Credentials,
) -> Result<ManagerHistory, KeyError> {
    let list = current.encode_to_vec();
    history.lists.push(SignedManagerList {
        signature: signer.key.sign(&signed_message(&list))?,
        signer: signer.key.public(),
        list,
    });
    let mut notes: Vec<Vec<u8>> = signer.chain.iter().filter(|der| is_note(der)).cloned().collect();
    notes.drain(..notes.len().saturating_sub(NOTES_PER_SIGNER));
    history.notes.retain(|note| !notes.contains(note));
    history.notes.extend(notes);
    let surplus = history.notes.len().saturating_sub(MAX_NOTES);
    history.notes.drain(..surplus);
    while history.lists.len() > 1 && !is_within_limits(&history) {
        history.lists.remove(0);
    }
    Ok(history)
}

/// Returns the newest list of managers to which `history` leads from `known`, the list in the reader's own state.
/// Returns `None` if it leads to no later list.
pub fn follow(history: &ManagerHistory, known: &ManagerListVersion) -> Option<Vec<ManagerAddress>> {
    if !is_within_limits(history) {
        return None;
    }
    let notes: Vec<CertificateDer<'_>> = history.notes.iter().map(|der| der.as_slice().into()).collect();
    let mut newest: Option<ManagerListVersion> = None;
    for signed in &history.lists {
        let (previous, next) = (newest.as_ref().unwrap_or(known), decode(signed)?);
        // An earlier list may name a manager whose removal the reader has seen.
        if next.epoch != previous.epoch || next.index <= previous.index {
            continue;
        }
        if !is_signed_by_one_of(signed, &previous.managers, &notes) {
            break;
        }
        newest = Some(next);
    }
    newest.map(|list| list.managers)
}

fn is_signed_by_one_of(
    signed: &SignedManagerList,
    managers: &[ManagerAddress],
    notes: &[CertificateDer<'_>],
) -> bool {
    let is_valid = signed.signer.last_chunk::<POINT_BYTES>().is_some_and(|point| {
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point);
        key.verify(&signed_message(&signed.list), &signed.signature)
            .is_ok()
    });
    is_valid && {
        let keys = key_lineage(KeyId::of_spki(&signed.signer), notes);
        managers.iter().any(|manager| has_any_key(manager, &keys))
    }
}

fn is_within_limits(history: &ManagerHistory) -> bool {
    history.lists.len() <= MAX_LISTS
        && history.notes.len() <= MAX_NOTES
        && history.encoded_len() <= MAX_HISTORY_BYTES
}

fn decode(signed: &SignedManagerList) -> Option<ManagerListVersion> {
    ManagerListVersion::decode(signed.list.as_slice()).ok()
}

fn signed_message(list: &[u8]) -> Vec<u8> {
    [b"bulkhead manager list 1\0".as_slice(), list].concat()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Role;

    use super::*;
    use crate::testing::{authority, credentials};
    use crate::x509::key_rollover::MAX_ROLLOVER_NOTES;

    fn manager(node: u8) -> Credentials {
        credentials(&authority(), Role::Manager, node)
    }

    fn renewed(previous: &Credentials) -> Credentials {
        let next = manager(previous.certificate.subject().node.as_bytes()[0]);
        next.with_rollover_from(previous, MAX_ROLLOVER_NOTES)
            .expect("signed")
    }

    fn list(index: u64, managers: &[&Credentials]) -> ManagerListVersion {
        let entry = |manager: &&Credentials| ManagerAddress {
            node_id: manager.certificate.subject().node.to_wire(),
            keys: vec![manager.key.key_id().to_wire()],
            ..Default::default()
        };
        ManagerListVersion {
            epoch: 1,
            index,
            managers: managers.iter().map(entry).collect(),
        }
    }

    fn history(lists: &[(&ManagerListVersion, &Credentials)]) -> ManagerHistory {
        let mut history = ManagerHistory::default();
        for (list, signer) in lists {
            history = append(history, list, signer).expect("signed");
        }
        history
    }

    #[test]
    fn manager_history_leads_through_several_replacements_and_key_renewals() {
        let [m1, m2, m3, m4, m5] = [1, 2, 3, 4, 5].map(manager);
        let known = list(10, &[&m1, &m2, &m3]);
        let (second, third) = (list(20, &[&m2, &m3, &m4]), list(30, &[&m3, &m4, &m5]));
        let (new_m1, new_m4) = (renewed(&renewed(&m1)), renewed(&m4));
        let all = history(&[(&known, &m1), (&second, &new_m1), (&third, &new_m4)]);
        assert_eq!(follow(&all, &known).as_ref(), Some(&third.managers));
        assert_eq!(follow(&all, &second).as_ref(), Some(&third.managers));
        assert_eq!(follow(&all, &third), None);
        assert_eq!(follow(&history(&[(&third, &new_m4)]), &known), None, "a gap");
        assert!(is_recorded(&all, &list(40, &[&m3, &new_m4, &m5])));
        assert!(!is_recorded(&all, &second));
    }

    #[test]
    fn manager_history_admits_no_forged_manager_and_none_whose_removal_the_reader_has_seen() {
        let [removed, m2, m3, m4, forged] = [1, 2, 3, 4, 2].map(manager);
        let new_m2 = renewed(&m2);
        let known = list(20, &[&new_m2, &m3, &m4]);
        let takeover = list(30, &[&removed, &forged, &m3]);
        for signer in [&forged, &removed, &renewed(&removed), &m2, &renewed(&m2)] {
            assert_eq!(follow(&history(&[(&takeover, signer)]), &known), None);
        }
        let replayed = list(20, &[&removed, &m3, &m4]);
        let other_epoch = ManagerListVersion {
            epoch: 2,
            ..takeover.clone()
        };
        for genuine in [&replayed, &other_epoch] {
            assert_eq!(follow(&history(&[(genuine, &m4)]), &known), None);
        }
        let mut altered = history(&[(&list(30, &[&m3, &m4]), &m4)]);
        assert!(follow(&altered, &known).is_some());
        altered.lists[0].list = takeover.encode_to_vec();
        assert_eq!(follow(&altered, &known), None);
    }

    #[test]
    fn manager_history_drops_its_oldest_lists_and_is_rejected_if_it_is_too_long() {
        let signer = manager(1);
        let known = list(0, &[&signer]);
        let mut long = ManagerHistory::default();
        for index in 1..=40 {
            long = append(long, &list(index, &[&signer]), &signer).expect("signed");
        }
        assert_eq!(long.lists.len(), MAX_LISTS);
        assert!(follow(&long, &list(39, &[&signer])).is_some());
        long.lists.push(long.lists[0].clone());
        assert_eq!(follow(&long, &known), None);
    }
}
