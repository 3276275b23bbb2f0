use bulkhead_proto::Role;
use bulkhead_proto::wire::RootHistory;
use rcgen::{CustomExtension, ExtendedKeyUsagePurpose, GeneralSubtree, Issuer, KeyPair};
use x509_parser::certification_request::X509CertificationRequest;

use super::*;
use crate::testing::{self, CLUSTER, HOUR_MS, bundle, credentials, now_ms, subject};
use crate::x509::bundle::RootCertificate;
use crate::x509::csr::PublicKey;
use crate::x509::{pem, root_history};
use crate::{CertificateAuthority, TrustBundle};

type Change = fn(&mut CertificateParams);

fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = parse_subject(&format!("/CN={name}")).expect("a subject");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// A company's P-384 root CA.
struct Company {
    root: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
}

impl Company {
    fn new(change: Change) -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).expect("a key");
        let mut params = ca_params("Company");
        change(&mut params);
        let root = params.self_signed(&key).expect("signed").der().to_vec();
        let issuer = Issuer::new(params, key);
        Self { root, issuer }
    }

    /// Returns the chain and the key of a new intermediate. All of them have the same subject.
    fn issue(&self, change: Change) -> (Vec<Vec<u8>>, PrivateKey) {
        let (key, mut params) = (PrivateKey::generate().expect("a key"), ca_params("Cluster"));
        change(&mut params);
        let own = params
            .signed_by(&key, &self.issuer)
            .expect("signed")
            .der()
            .to_vec();
        (vec![own, self.root.clone()], key)
    }
}

fn load((chain, key): &(Vec<Vec<u8>>, PrivateKey)) -> CertificateAuthority {
    let anchor = trust_anchor(CLUSTER, chain, key, now_ms()).expect("accepted");
    CertificateAuthority::from_parts(&anchor, key.pkcs8()).expect("a root")
}

fn root_of(ca: &CertificateAuthority) -> RootCertificate {
    RootCertificate::from_der(ca.root_der()).expect("a root")
}

fn problem_of((chain, key): &(Vec<Vec<u8>>, PrivateKey)) -> ChainProblem {
    match trust_anchor(CLUSTER, chain, key, now_ms()) {
        Err(IntermediateError::Certificate { problem, .. }) => problem,
        other => panic!("{other:?}"),
    }
}

#[test]
fn leaf_is_valid_under_both_the_anchor_and_an_openssl_intermediate() {
    let file = include_bytes!("company.pem");
    let chain = pem::certificates(file).expect("certificates");
    let key = PrivateKey::from_pkcs8(&pem::private_key(file).expect("a key")).expect("P-256");
    let (parent, own) = (parse(&chain[1]).expect("X.509"), parse(&chain[2]).expect("X.509"));
    let (now, _) = validity(&own).expect("a period");
    let anchor = trust_anchor(CLUSTER, &chain, &key, now).expect("accepted");
    trust_anchor(CLUSTER, &chain[2..], &key, now).expect("the parents are optional");

    let ca = CertificateAuthority::from_parts(&anchor, key.pkcs8()).expect("a root");
    assert_eq!(ca.cluster(), CLUSTER);
    assert_eq!(
        root_of(&ca).not_after_ms(),
        validity(&parent).expect("a period").1
    );
    let public = PublicKey::from_spki(&key.public()).expect("P-256");
    let leaf = ca
        .issue(&subject(Role::Manager, 1), &public, now, now + HOUR_MS)
        .expect("signed");
    let trusted = TrustBundle::from_ders(vec![anchor]).expect("a bundle");
    trusted.verify_at(&leaf, &[], now).expect("nodes accept it");

    let leaf = parse(&leaf).expect("X.509");
    assert_eq!(leaf.issuer().as_raw(), own.subject().as_raw());
    leaf.verify_signature(Some(own.public_key()))
        .expect("the intermediate's key");
    let named = leaf
        .extensions()
        .iter()
        .find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref().map(|id| id.0.to_vec()),
            _ => None,
        });
    assert_eq!(
        named.expect("an identifier"),
        authority::key_identifier(&own).expect("an identifier")
    );
}

#[test]
fn sibling_with_the_same_subject_is_not_trusted() {
    let company = Company::new(|_| {});
    let sibling_parts = company.issue(|_| {});
    let (own, sibling) = (load(&company.issue(|_| {})), load(&sibling_parts));
    let genuine = credentials(&own, Role::Manager, 1).certificate;
    let forged = credentials(&sibling, Role::Manager, 1).certificate;
    bundle(&own)
        .verify_at(genuine.der(), &[], now_ms())
        .expect("its own certificate");
    for chain in [
        Vec::new(),
        sibling_parts.0.clone(),
        vec![sibling.root_der().to_vec()],
    ] {
        assert!(bundle(&own).verify_at(forged.der(), &chain, now_ms()).is_err());
    }
    assert!(root_of(&own).is_issuer_of(&genuine) && !root_of(&own).is_issuer_of(&forged));
    let history = RootHistory {
        roots: vec![sibling.root_der().to_vec()],
        cross_certificates: sibling_parts.0,
    };
    assert!(root_history::verify_roots(&bundle(&own), &history).is_none());
}

#[test]
fn cross_certificates_lead_to_an_intermediate_to_its_successor_and_back_to_a_generated_root() {
    let company = Company::new(|_| {});
    let all = [
        testing::authority(),
        load(&company.issue(|_| {})),
        load(&company.issue(|_| {})),
        testing::authority(),
    ];
    assert!(!root_of(&all[1]).is_confusable_with(&root_of(&all[2])));
    for pair in all.windows(2) {
        let (old, new) = (&pair[0], &pair[1]);
        let cross = old.cross_sign(&root_of(new), now_ms() - HOUR_MS).expect("signed");
        assert!(!crate::x509::key_rollover::is_note(&cross));
        assert!(bundle(old).issued(&cross) && !bundle(new).issued(&cross));
        let history = RootHistory {
            roots: vec![new.root_der().to_vec()],
            cross_certificates: vec![cross],
        };
        assert!(root_history::verify_roots(&bundle(old), &history).is_some());
        let both =
            TrustBundle::from_ders(vec![old.root_der().to_vec(), new.root_der().to_vec()]).expect("roots");
        for ca in pair {
            let leaf = credentials(ca, Role::Worker, 1).certificate;
            both.verify_at(leaf.der(), &[], now_ms()).expect("either root");
            assert_eq!(both.issuer_of(&leaf).expect("an issuer").der(), ca.root_der());
        }
    }
}

fn constrain(params: &mut CertificateParams, permitted: Vec<GeneralSubtree>, excluded: Vec<GeneralSubtree>) {
    params.name_constraints = Some(rcgen::NameConstraints {
        permitted_subtrees: permitted,
        excluded_subtrees: excluded,
    });
}

fn add_critical(params: &mut CertificateParams, oid: &[u64], content: &[u8]) {
    let mut extension = CustomExtension::from_oid_content(oid, content.to_vec());
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
}

#[test]
fn chain_under_which_verifiers_would_reject_the_leaves_is_rejected() {
    let names = ChainProblem::NameConstraints(CLUSTER);
    let cases: [(Change, ChainProblem); 9] = [
        (|ca| ca.is_ca = IsCa::ExplicitNoCa, ChainProblem::Authority),
        (
            |ca| ca.key_usages = vec![KeyUsagePurpose::CrlSign],
            ChainProblem::Authority,
        ),
        (
            |ca| ca.not_after = rcgen::date_time_ymd(2001, 1, 1),
            ChainProblem::Expired,
        ),
        (
            |ca| ca.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
            ChainProblem::ExtendedKeyUsage,
        ),
        (
            |ca| {
                constrain(
                    ca,
                    vec![GeneralSubtree::DnsName("example.com".into())],
                    Vec::new(),
                )
            },
            names.clone(),
        ),
        (
            |ca| constrain(ca, Vec::new(), vec![GeneralSubtree::DnsName(CLUSTER.to_string())]),
            names.clone(),
        ),
        (
            |ca| {
                let name = parse_subject("/O=Example").expect("a subject");
                constrain(ca, vec![GeneralSubtree::DirectoryName(name)], Vec::new());
            },
            names,
        ),
        (
            |ca| add_critical(ca, &[2, 5, 29, 36], &[0x30, 3, 0x80, 1, 0]),
            ChainProblem::Policy,
        ),
        (
            |ca| add_critical(ca, &[1, 2, 3], &[5, 0]),
            ChainProblem::CriticalExtension("1.2.3".into()),
        ),
    ];
    for (change, want) in cases {
        assert_eq!(problem_of(&Company::new(|_| {}).issue(change)), want);
        assert_eq!(
            problem_of(&Company::new(change).issue(|_| {})),
            want,
            "in the parent"
        );
    }
    let last: Change = |ca| ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    assert_eq!(
        problem_of(&Company::new(last).issue(|_| {})),
        ChainProblem::PathLength
    );
    load(&Company::new(|_| {}).issue(last));
}

#[test]
fn chain_with_a_wrong_parent_or_without_the_key_is_rejected() {
    let (mut chain, key) = Company::new(|_| {}).issue(|_| {});
    let other = PrivateKey::generate().expect("a key");
    assert!(matches!(
        trust_anchor(CLUSTER, &chain, &other, now_ms()),
        Err(IntermediateError::Key)
    ));
    chain[1] = Company::new(|_| {}).root;
    assert_eq!(problem_of(&(chain.clone(), key.clone())), ChainProblem::Signature);
    chain[1] = testing::authority().root_der().to_vec();
    assert_eq!(problem_of(&(chain, key)), ChainProblem::Unrelated);
}

#[test]
fn signing_request_has_the_given_subject_and_proves_the_key() {
    let key = PrivateKey::generate().expect("a key");
    let der = signing_request(&key, "/C=DE/O=Example/CN=Cluster CA").expect("signed");
    let (_, request) = X509CertificationRequest::from_der(&der).expect("PKCS#10");
    request.verify_signature().expect("its own key");
    let name = request.certification_request_info.subject.to_string();
    assert_eq!(name, "C=DE, O=Example, CN=Cluster CA");
    for text in ["", "CN=a", "/CN=", "/CN=a/CN=b", "/X=a", "/C=ü"] {
        assert!(
            matches!(signing_request(&key, text), Err(IntermediateError::Subject)),
            "{text}"
        );
    }
}
