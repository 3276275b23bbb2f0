//! Keeps one cluster from using the ID of another one on this machine.
//!
//! A root CA can name any cluster ID, and that ID selects the pinned trust metadata and the cluster for which a key signs.

use bulkhead_identity::{Certificate, Credentials, TrustBundle};
use bulkhead_proto::wire::NodeRecord;
use prost::Message as _;

use crate::context::{Context, ContextStore};
use crate::error::{ClientError, Code};
use crate::text;

/// The offset of the record's length in a key file. See [`bulkhead_identity::key_file`].
const RECORD_LENGTH_OFFSET: usize = 44;

impl ContextStore {
    /// Fails if contexts have the cluster ID of `new`, and none of them has a related root CA.
    pub fn check_cluster_claim(&self, new: &Credentials) -> Result<(), ClientError> {
        let cluster = new.certificate.subject().cluster;
        let mut unrelated = Vec::new();
        for name in self.names()? {
            let Some(known) = public_record(&self.at(&name)) else {
                continue;
            };
            if Certificate::from_der(&known.certificate).is_ok_and(|own| own.subject().cluster == cluster) {
                if is_related(&known, new) {
                    return Ok(());
                }
                unrelated.push(name);
            }
        }
        if unrelated.is_empty() {
            return Ok(());
        }
        let names = unrelated.join(" ");
        let reason = format!("these contexts have the same cluster ID under an unrelated root CA: {names}");
        let help = format!(
            "if that cluster's root CA was replaced, run 'bulkhead context rm {names}' and use a new login token, or replace an \
             outdated BULKHEAD_CREDENTIAL; otherwise a manager is posing as another cluster"
        );
        Err(ClientError::new(
            Code::WrongPeer,
            format!("cluster {cluster}"),
            reason,
            help,
        ))
    }
}

/// Returns the part of a context's key file that no passphrase encrypts, or `None` if the context has no readable key.
fn public_record(context: &Context) -> Option<NodeRecord> {
    let file = zeroize::Zeroizing::new(std::fs::read(context.key_file()).ok()?);
    let (length, rest) = file.get(RECORD_LENGTH_OFFSET..)?.split_first_chunk::<4>()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    NodeRecord::decode(rest.get(..length)?).ok()
}

/// Returns whether the certificate of `new` chains to a root CA of `known`, or both certificates chain to the same older one.
///
/// A shared root CA alone proves nothing, because a manager can list any root CA next to its own.
fn is_related(known: &NodeRecord, new: &Credentials) -> bool {
    let vouches_for_new = |root: &[u8]| chains_to(root, new.certificate.der(), &new.chain);
    let vouches_for_known = |root: &[u8]| chains_to(root, &known.certificate, &known.chain);
    known.roots.iter().any(|root| vouches_for_new(root))
        || new
            .bundle
            .roots()
            .iter()
            .any(|root| vouches_for_new(root.der()) && vouches_for_known(root.der()))
}

/// Returns whether `root` has signed `certificate`, directly or through `chain`. The certificate may have expired.
fn chains_to(root: &[u8], certificate: &[u8], chain: &[Vec<u8>]) -> bool {
    let (Ok(bundle), Ok(leaf)) = (
        TrustBundle::from_ders(vec![root.to_vec()]),
        Certificate::from_der(certificate),
    ) else {
        return false;
    };
    let at_ms = text::now_ms().max(leaf.not_before_ms()).min(leaf.not_after_ms());
    bundle.verify_at(certificate, chain, at_ms).is_ok()
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::CertificateAuthority;
    use bulkhead_identity::user::UserLogin;
    use bulkhead_identity::x509::csr;
    use bulkhead_proto::ClusterId;

    use super::*;
    use crate::key::tests::{login, new_key};
    use crate::passphrase::Passphrase;

    /// Returns an expired login from `issuer`, which lists `others` as root CAs too.
    fn issued_by(
        issuer: &CertificateAuthority,
        cross_signer: Option<&CertificateAuthority>,
        others: &[&CertificateAuthority],
    ) -> UserLogin {
        let (mut login, start) = (login(new_key()), text::now_ms() - 7_200_000);
        let own = &mut login.credentials;
        let public = csr::public_key(&own.key.csr().expect("a request")).expect("a public key");
        let der = issuer.issue(&own.certificate.subject(), &public, start, start + 3_600_000);
        own.certificate = Certificate::from_der(&der.expect("issued")).expect("a certificate");
        let roots = std::iter::once(&issuer)
            .chain(others)
            .map(|ca| ca.root_der().to_vec());
        own.bundle = TrustBundle::from_ders(roots.collect()).expect("a bundle");
        let cross = cross_signer.map(|old| old.cross_sign(&own.bundle.roots()[0], start).expect("signed"));
        own.chain.extend(cross);
        login
    }

    #[test]
    fn cluster_id_of_a_context_is_accepted_only_under_a_related_root_ca() {
        let (cluster, start) = (ClusterId::from_bytes([1; 16]), text::now_ms() - 86_400_000);
        let [older, current, newer, hostile] =
            [(); 4].map(|()| CertificateAuthority::generate(cluster, start).expect("a root"));
        let directory = tempfile::tempdir().expect("a directory");
        let contexts = ContextStore::under(directory.path());
        let check = |login: UserLogin| {
            contexts
                .check_cluster_claim(&login.credentials)
                .map_err(|error| error.code())
        };
        let context = contexts.create("prod").expect("a context");
        assert_eq!(check(issued_by(&hostile, None, &[])), Ok(()));

        let passphrase = Passphrase::new(b"open sesame").expect("a passphrase");
        let saved = context.save_login(issued_by(&current, Some(&older), &[]), Some(&passphrase));
        saved.expect("the directory is writable");
        assert_eq!(check(issued_by(&older, None, &[])), Ok(()));
        assert_eq!(check(issued_by(&current, None, &[])), Ok(()));
        assert_eq!(check(issued_by(&newer, Some(&current), &[])), Ok(()));
        assert_eq!(
            check(issued_by(&hostile, None, &[&older, &current])),
            Err(Code::WrongPeer)
        );
    }
}
