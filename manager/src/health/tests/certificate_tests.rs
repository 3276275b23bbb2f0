//! Tests of the conditions of the certificates of sites.

use bulkhead_proto::wire::{
    CertificateFailure, CertificateFailureKind as FailureKind, HostCertificate, IssuedCertificate,
};

use super::*;

fn failure(kind: FailureKind) -> Option<CertificateFailure> {
    Some(CertificateFailure {
        kind: kind.into(),
        message: "connection refused".into(),
        addresses: vec!["192.0.2.1".into()],
        since: START_MS,
        ..Default::default()
    })
}

/// Returns a cluster in which the stack `shop` has one healthy site, and one for each condition.
pub(super) fn with_troubled_sites() -> Observation {
    let mut cluster = Observation::healthy();
    cluster.add(wire::Secret {
        id: id("own"),
        name: "shop_own".into(),
        stack: "shop".into(),
        ..Default::default()
    });
    for (name, days_left, failure) in [
        ("healthy", Some(30), None),
        ("unresolved", None, failure(FailureKind::Unresolved)),
        ("blocked", None, failure(FailureKind::Validation)),
        ("missing", None, failure(FailureKind::Unavailable)),
        ("overdue", Some(28), None),
        ("expired", Some(0), None),
        ("own", Some(20), None),
    ] {
        let (host, is_own) = (format!("{name}.example.com"), name == "own");
        let mut route = wire::IngressRoute {
            host: host.clone(),
            port: 80,
            ..Default::default()
        };
        if is_own {
            (route.certificate, route.certificate_id) = ("shop_own".into(), id("own"));
        }
        cluster.service(&format!("shop_{name}"), 0, |spec| spec.ingress = vec![route]);
        let not_after = START_MS + days_left.unwrap_or(0) * DAY_MS;
        let issued = days_left.map(|_| IssuedCertificate {
            not_before: not_after - 90 * DAY_MS,
            not_after,
            exposed_at: if is_own { START_MS } else { 0 },
            ..Default::default()
        });
        cluster.add(HostCertificate {
            id: crate::ingress::record_key("shop", &host).id().to_vec(),
            host,
            stack: "shop".into(),
            supplied: issued.clone().filter(|_| is_own),
            current: issued.filter(|_| !is_own),
            issuance: Some(wire::Issuance {
                failure,
                renew_at: not_after - 30 * DAY_MS,
                ..Default::default()
            }),
            ..Default::default()
        });
    }
    cluster.edit(&id("w1"), |node: &mut Node| {
        (node.closed_ports, node.ports_closed_since) = (vec![443], START_MS);
    });
    cluster.edit(&[1; 16], |cluster: &mut Cluster| {
        let ingress = cluster.ingress.get_or_insert_default();
        ingress.accounts.push(wire::AcmeAccount {
            failure: failure(FailureKind::Unavailable),
            ..Default::default()
        });
        ingress.local_ca = Some(wire::LocalCa {
            created_at: START_MS,
            cross_certificates: vec![Vec::new()],
            ..Default::default()
        });
    });
    cluster
}

#[test]
fn each_troubled_site_has_its_condition_and_only_its_stack_sees_it() {
    let cluster = with_troubled_sites();
    assert_eq!(evaluate(&cluster, &user(UserRole::Viewer, "bank")).conditions, []);
    let found = evaluate(&cluster, &user(UserRole::Viewer, "shop")).conditions;
    assert_eq!(
        Vec::from_iter(
            found
                .iter()
                .map(|found| (found.code.as_str(), found.name.trim_end_matches(".example.com")))
        ),
        [
            ("SiteCertificateExpired", "expired"),
            ("SiteNameUnresolved", "unresolved"),
            ("SiteValidationFailed", "blocked"),
            ("SiteCertificateMissing", "missing"),
            ("SiteRenewalOverdue", "overdue"),
            ("SiteCertificateExpiring", "own"),
            ("SiteKeyExposed", "own"),
        ]
    );
    for part in ["port 80", "192.0.2.1", "connection refused"] {
        assert!(found[2].cause.contains(part), "{}", found[2].cause);
    }
    assert_eq!(found[2].command, "bulkhead ingress retry blocked.example.com");
}
