//! Chooses the root CA of a restored cluster, which has to sign a certificate for the new manager. An external
//! signer only serves managers that have a certificate, and the new one has none yet, so a root CA with an
//! external signer has to be replaced.

use bulkhead_proto::wire::{Cluster, RotationPhase};

use super::{CaError, new_root, trust};
use crate::keys::key_ring::KeyRing;

/// Returns a copy of the cluster object whose issuing root CA has its key stored in the cluster, rather than
/// with an external signer.
///
/// A root CA that nodes already trust is preferred: the old root CA of a rotation to an external signer, or the new
/// root CA of a rotation away from one. Otherwise a new root CA is generated, and every node has to rejoin.
///
/// # Errors
/// See [`CaError`].
pub(crate) fn with_local_root(cluster: &Cluster, ring: &KeyRing, now_ms: i64) -> Result<Cluster, CaError> {
    let signs_here = |cluster: &Cluster| trust::issuer(cluster).external_signer.is_none();
    let mut new = cluster.clone();
    if !signs_here(cluster)
        && let Some(rotation) = &mut new.rotation
    {
        rotation.set_phase(match rotation.phase() {
            // Nodes that only trust the old root verify the new one through the cross-certificate.
            RotationPhase::Bundle | RotationPhase::Unspecified => RotationPhase::Issue,
            RotationPhase::Issue => RotationPhase::Bundle,
        });
    }
    if signs_here(&new) {
        return Ok(new);
    }
    let root = new_root(cluster, now_ms)?;
    // A previous root CA without a cross-certificate counts as compromised, and the cluster cannot return to it. An encrypted
    // worker needs that return, because it trusts no other root CA.
    let is_compromised = cluster
        .rotation
        .as_ref()
        .is_some_and(|rotation| rotation.cross.is_empty());
    Ok(Cluster {
        root_certificate: root.root_der().to_vec(),
        root_key: Some(ring.seal_in_cluster(cluster, root.key_pkcs8())?),
        external_signer: None,
        rotation: None,
        previous_roots: Vec::from_iter(is_compromised.then(|| trust::retired(cluster, Vec::new(), now_ms))),
        ..new
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::x509::authority::CertificateAuthority;
    use bulkhead_identity::x509::bundle::RootCertificate;
    use bulkhead_proto::ClusterId;
    use bulkhead_proto::wire::{ExternalSigner, Rotation};

    use super::*;
    use crate::ca::import::{ImportRootError, validate_root};
    use crate::keys::key_ring::cluster_object_key;
    use crate::testing::InitialCluster;

    const NOW: i64 = 1_700_000_000_000;

    /// Returns a cluster with a local root CA, and an external root CA.
    fn initial() -> (InitialCluster, Cluster, CertificateAuthority) {
        let initial = InitialCluster::new(NOW);
        let cluster = initial.state.cluster().expect("initialized").clone();
        let id = ClusterId::try_from(cluster.id.as_slice()).expect("its id");
        let external_root = CertificateAuthority::generate(id, NOW).expect("a root");
        (initial, cluster, external_root)
    }

    fn signer() -> Option<ExternalSigner> {
        Some(ExternalSigner {
            url: "https://signer.example:8443".into(),
            ca: vec![1],
        })
    }

    /// Returns the issuing root CA, after checking that its key can be decrypted.
    fn issuer(initial: &InitialCluster, cluster: &Cluster) -> Vec<u8> {
        let issuer = trust::issuer(cluster);
        let object_key = cluster_object_key(cluster).expect("its id");
        let pkcs8 = initial.ring.open(cluster, object_key, issuer.key.expect("a key"));
        CertificateAuthority::from_parts(issuer.root, &pkcs8.expect("the key can be decrypted"))
            .expect("its own key");
        issuer.root.to_vec()
    }

    #[test]
    fn restore_keeps_root_ca_whose_key_is_stored_in_cluster() {
        let (initial, cluster, external_root) = initial();
        let restored = |cluster: &Cluster| with_local_root(cluster, &initial.ring, NOW).expect("a root");
        assert_eq!(restored(&cluster), cluster);
        let rotating_to_external = |phase: RotationPhase| Cluster {
            rotation: Some(Rotation {
                phase: phase.into(),
                root: external_root.root_der().to_vec(),
                external_signer: signer(),
                ..Default::default()
            }),
            ..cluster.clone()
        };
        for phase in [RotationPhase::Bundle, RotationPhase::Issue] {
            let back = restored(&rotating_to_external(phase));
            assert_eq!(issuer(&initial, &back), cluster.root_certificate, "{phase:?}");
            assert_eq!(back, rotating_to_external(RotationPhase::Bundle), "{phase:?}");
        }
    }

    #[test]
    fn restore_uses_the_new_root_ca_if_the_backup_was_taken_during_a_rotation_away_from_an_external_ca() {
        let (initial, cluster, external_root) = initial();
        let away = Cluster {
            root_certificate: external_root.root_der().to_vec(),
            root_key: None,
            external_signer: signer(),
            rotation: Some(Rotation {
                phase: RotationPhase::Bundle.into(),
                root: cluster.root_certificate.clone(),
                root_key: cluster.root_key.clone(),
                cross: vec![1],
                ..Default::default()
            }),
            ..cluster.clone()
        };
        let on = with_local_root(&away, &initial.ring, NOW).expect("a root");
        assert_eq!(on.root_certificate, away.root_certificate);
        assert_eq!(issuer(&initial, &on), cluster.root_certificate);
    }

    #[test]
    fn restore_generates_new_root_ca_if_all_ca_keys_are_external() {
        let (initial, cluster, external_root) = initial();
        let all_external = Cluster {
            root_certificate: external_root.root_der().to_vec(),
            root_key: None,
            external_signer: signer(),
            ..cluster.clone()
        };
        let new = with_local_root(&all_external, &initial.ring, NOW).expect("a root");
        assert_ne!(new.root_certificate, all_external.root_certificate);
        let root = issuer(&initial, &new);
        assert_eq!(
            RootCertificate::from_der(&root).expect("a root").cluster(),
            external_root.cluster()
        );
        assert_ne!(root, external_root.root_der());
        assert_eq!(
            trust::latest_previous_root(&new),
            None,
            "the old root has no cross-certificate"
        );
    }

    #[test]
    fn restored_cluster_can_return_to_its_external_root_ca_unless_that_was_compromised() {
        let (initial, cluster, external_root) = initial();
        let return_after_restore = |rotation| {
            let backup = Cluster {
                root_certificate: external_root.root_der().to_vec(),
                root_key: None,
                external_signer: signer(),
                rotation,
                ..cluster.clone()
            };
            let restored = with_local_root(&backup, &initial.ring, NOW).expect("a root");
            validate_root(&restored, external_root.root_der(), NOW)
        };
        return_after_restore(None).expect("accepted");
        let without_cross = Rotation {
            root: cluster.root_certificate.clone(),
            external_signer: signer(),
            ..Default::default()
        };
        assert!(matches!(
            return_after_restore(Some(without_cross)),
            Err(ImportRootError::Compromised)
        ));
    }
}
