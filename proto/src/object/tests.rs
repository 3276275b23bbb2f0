use prost::Message as _;

use super::*;
use crate::wire::{Autolock, Cluster, JoinToken, KeyRingEpoch, Rotation, Sealed, SealedUnlockKey, Secret};

#[test]
fn table_of_object_kinds_lists_every_kind_in_order() {
    let mut known = 0;
    while let Ok(kind) = Kind::try_from(known + 1) {
        assert_eq!(
            STORED_KINDS
                .get(usize::try_from(known).expect("small"))
                .map(|info| info.kind),
            Some(kind)
        );
        known += 1;
    }
    assert_eq!(STORED_KINDS.len(), usize::try_from(known).expect("small"));
}

#[test]
fn redacting_an_object_removes_its_encrypted_and_hashed_values() {
    let canary = b"canary-51c0".to_vec();
    let sealed = || {
        Some(Sealed {
            ciphertext: canary.clone(),
            ..Default::default()
        })
    };
    let key = || {
        Some(wire::IngressKey {
            pkcs8: sealed(),
            created_epoch: 1,
        })
    };
    let mut certificate = wire::HostCertificate::default();
    certificate.current.get_or_insert_default().key = key();
    certificate
        .issuance
        .get_or_insert_default()
        .order
        .get_or_insert_default()
        .key = key();
    let ingress = wire::IngressSettings {
        accounts: vec![wire::AcmeAccount {
            key: key(),
            ..Default::default()
        }],
        local_ca: Some(wire::LocalCa {
            key: key(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let cluster = Cluster {
        ingress: Some(ingress),
        root_key: sealed(),
        pending_root_key: sealed(),
        backup_authentication_key: sealed(),
        key_ring: vec![KeyRingEpoch::default()],
        rotation: Some(Rotation {
            root_key: sealed(),
            ..Default::default()
        }),
        autolock: Some(Autolock {
            keys: vec![SealedUnlockKey {
                generation: 1,
                key: sealed(),
                ..Default::default()
            }],
            ..Default::default()
        }),
        ..Default::default()
    };
    let secret = Secret {
        value: sealed(),
        ..Default::default()
    };
    let join_token = JoinToken {
        secret_hash: canary.clone(),
        ..Default::default()
    };
    let user = wire::User {
        login_tokens: vec![wire::LoginToken {
            secret_hash: canary.clone(),
            ..Default::default()
        }],
        credentials: vec![wire::UserCredential {
            login_token_hash: canary.clone(),
            ..Default::default()
        }],
        ..Default::default()
    };
    for any in [
        cluster.into_any(),
        secret.into_any(),
        certificate.into_any(),
        join_token.into_any(),
        user.into_any(),
    ] {
        let holds = |any: &Any| {
            let bytes = any.clone().into_object().encode_to_vec();
            bytes.windows(canary.len()).any(|window| window == canary)
        };
        assert!(holds(&any) && !holds(&any.shown()), "{any:?}");
    }
}
