use bulkhead_proto::NodeId;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyUsagePurpose, date_time_ymd};

use super::*;
use crate::testing::{CLUSTER, HOUR_MS, authority, now_ms, subject};
use crate::x509::csr;
use crate::{CertificateAuthority, PrivateKey};

const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

fn public(key: &PrivateKey) -> PublicKey {
    csr::public_key(&key.csr().expect("a request")).expect("our own")
}

fn root(authority: &CertificateAuthority) -> RootCertificate {
    RootCertificate::from_der(authority.root_der()).expect("a root")
}

/// Returns a root CA with the given common name.
fn named(name: &str) -> CertificateAuthority {
    let key = PrivateKey::generate().expect("a key");
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, CLUSTER.to_string());
    params.distinguished_name.push(DnType::CommonName, name);
    (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2090, 1, 1));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let der = params.self_signed(&key).expect("signed").der().to_vec();
    CertificateAuthority::from_parts(&der, key.pkcs8()).expect("its own key")
}

/// Returns a modified copy of the certificate template `requested`.
fn with(
    requested: &CertificateTemplate,
    change: impl FnOnce(&mut CertificateTemplate),
) -> CertificateTemplate {
    let mut other = requested.clone();
    change(&mut other);
    other
}

#[test]
fn each_difference_between_an_issued_certificate_and_the_requested_one_is_reported() {
    use CertificateTemplateMismatchError as D;
    let signer = named("a root");
    let (root, key) = (root(&signer), public(&PrivateKey::generate().expect("a key")));
    let now = now_ms();
    let leaf = |subject: CertificateSubject, key: &PublicKey| CertificateKind::Leaf {
        subject,
        key: key.clone(),
    };
    let wanted = subject(Role::Worker, 1);
    let requested = CertificateTemplate::leaf(wanted, &key, now, now + HOUR_MS).expect("a valid template");
    let sent = |other: &CertificateTemplate| signer.sign(other).expect("signed");
    assert_eq!(requested.check(&root, &sent(&requested)), Ok(()));

    let other_key = public(&PrivateKey::generate().expect("a key"));
    let differs = |change: &dyn Fn(&mut CertificateTemplate)| {
        let der = sent(&with(&requested, change));
        requested
            .check(&root, &der)
            .expect_err("the certificate differs from the template")
    };
    assert_eq!(
        differs(&|template| template.kind = leaf(wanted, &other_key)),
        D::Key
    );
    assert_eq!(
        differs(&|template| template.kind = leaf(subject(Role::Manager, 1), &key)),
        D::Role {
            wanted: Role::Worker,
            got: Role::Manager
        }
    );
    assert_eq!(
        differs(&|template| template.kind = leaf(subject(Role::Worker, 2), &key)),
        D::Subject
    );
    assert_eq!(differs(&|template| template.serial[5] ^= 1), D::Serial);
    type Edit = fn(&mut CertificateTemplate);
    let times: [(&str, Edit); 4] = [
        ("expired", |template| {
            template.not_before_ms -= YEAR_MS;
            template.not_after_ms -= YEAR_MS;
        }),
        ("ten years", |template| template.not_after_ms += 10 * YEAR_MS),
        ("a second longer", |template| template.not_after_ms += 1_000),
        ("a second earlier", |template| template.not_before_ms -= 1_000),
    ];
    for (what, change) in times {
        assert!(matches!(differs(&change), D::Validity { .. }), "{what}");
    }
    // A CA certificate, whether a root or a cross-certificate.
    for der in [
        signer.root_der().to_vec(),
        signer
            .cross_sign(&self::root(&named("another")), now)
            .expect("a cross-certificate"),
    ] {
        assert!(matches!(requested.check(&root, &der), Err(D::Profile(_))));
    }
    // Another root, with another name, or with the same.
    let by = |authority: &CertificateAuthority| authority.sign(&requested).expect("signed");
    assert_eq!(requested.check(&root, &by(&named("another"))), Err(D::Issuer));
    assert_eq!(requested.check(&root, &by(&named("a root"))), Err(D::Signature));
    let mut corrupted = sent(&requested);
    *corrupted.last_mut().expect("bytes") ^= 1;
    assert!(matches!(
        requested.check(&root, &corrupted),
        Err(D::Signature | D::Profile(_))
    ));
    for nothing in [Vec::new(), b"no certificate".to_vec(), vec![0x30; 1 << 16]] {
        assert!(matches!(requested.check(&root, &nothing), Err(D::Profile(_))));
    }
}

#[test]
fn cross_certificate_is_rejected_if_its_name_key_or_path_length_is_not_as_requested() {
    use CertificateTemplateMismatchError as D;
    let (signer, next) = (authority(), authority());
    let (root, next_root) = (root(&signer), self::root(&next));
    let now = now_ms();
    let requested = CertificateTemplate::cross(&root, &next_root, now).expect("a valid template");
    let der = signer.sign(&requested).expect("signed");
    assert_eq!(requested.check(&root, &der), Ok(()));
    let other = with(&requested, |template| {
        template.kind = CertificateKind::Cross(self::root(&authority()))
    });
    let other = signer.sign(&other).expect("signed");
    assert_eq!(requested.check(&root, &other), Err(D::Subject));
    let longer = with(&requested, |template| template.not_after_ms -= HOUR_MS);
    let longer = signer.sign(&longer).expect("signed");
    assert!(matches!(requested.check(&root, &longer), Err(D::Validity { .. })));
    // A root's path length is one more than a cross-certificate's.
    assert_eq!(
        requested.check(&root, next.root_der()),
        Err(D::Cross(RootCertificateError::CrossPathLength))
    );
    let key = public(&PrivateKey::generate().expect("a key"));
    let leaf = signer.issue(&subject(Role::Manager, 1), &key, now, now + HOUR_MS);
    let leaf = leaf.expect("signed");
    assert!(matches!(requested.check(&root, &leaf), Err(D::Cross(_))));
    // The same name with another key.
    let (one, two) = (self::root(&named("next")), self::root(&named("next")));
    let requested = CertificateTemplate::cross(&root, &one, now).expect("a valid template");
    let other = with(&requested, |template| template.kind = CertificateKind::Cross(two));
    let der = signer.sign(&other).expect("signed");
    assert_eq!(requested.check(&root, &der), Err(D::Key));
}

#[test]
fn certificate_of_other_cluster_is_rejected() {
    let elsewhere = ClusterId::from_bytes([8; 16]);
    let other = CertificateAuthority::generate(elsewhere, now_ms() - HOUR_MS).expect("a root");
    let key = public(&PrivateKey::generate().expect("a key"));
    let requested = |cluster| {
        let subject = CertificateSubject {
            cluster,
            node: NodeId::from_bytes([1; 16]),
            role: Role::Worker,
        };
        CertificateTemplate::leaf(subject, &key, now_ms(), now_ms() + HOUR_MS).expect("a valid template")
    };
    let der = other.sign(&requested(elsewhere)).expect("signed");
    let own = authority();
    assert_eq!(
        requested(CLUSTER).check(&root(&own), &der),
        Err(CertificateTemplateMismatchError::Cluster(elsewhere))
    );
    assert!(
        own.sign(&requested(elsewhere)).is_err(),
        "it signs for its own cluster alone"
    );
    assert!(CertificateTemplate::cross(&root(&own), &root(&other), now_ms()).is_err());
}
