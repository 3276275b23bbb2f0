use super::*;

/// The policy from a slide of the talk "Orchestrating Least Privilege", with its original line breaks.
const SLIDE: &str = r#"[ { "permission":
    { "method": "GET", "resource": "/user" },
    "allow": [ "web", "fulfillment", "payments" ] },
  { "permission":
    { "method": "POST", "resource": "/user" },
    "allow": [ "signup", "web" ] },
  { "permission":
    { "method": "DELETE", "resource": "/user/.*" },
    "allow": [ "web" ]
  } ]"#;

fn evaluate(inbound: &InboundPolicy, line: &str) -> (Exit, String) {
    let [caller, method, path] = line.split(' ').collect::<Vec<_>>()[..] else {
        panic!("three words");
    };
    let [method, path] = [method, path].map(str::to_owned);
    let port = None;
    verdict(
        inbound,
        caller,
        HTTP_PORT,
        &PolicyRequestArgs { method, path, port },
    )
}

#[test]
fn access_policy_survives_a_round_trip_and_allows_or_denies_requests() {
    let permissions = parse("policy.json", SLIDE).expect("permissions");
    assert_eq!(
        parse("again", &format_policy_file(&permissions)).expect("permissions"),
        permissions
    );
    let mut spec = ServiceSpec::default();
    set(&mut spec, Some(permissions), false).expect("a policy");
    let inbound = InboundPolicy::new(&["old".into()], spec.policy.as_ref());
    for (line, exit, why) in [
        (
            "web GET /user?page=2",
            Exit::Done,
            "allowed by permission 1 on tcp/80",
        ),
        (
            "web DELETE /user/7",
            Exit::Done,
            "allowed by permission 3 on tcp/80",
        ),
        (
            "payments DELETE /user/7",
            Exit::Denied,
            "denied: no permission allows 'payments' to DELETE /user/7 on tcp/80",
        ),
        (
            "unknown GET /user",
            Exit::Denied,
            "denied: 'unknown' may not connect to port 80",
        ),
        (
            "old PUT /x",
            Exit::Done,
            "allowed: 'old' may send anything on tcp/80",
        ),
        (
            "@outside PUT /x",
            Exit::Done,
            "allowed: no permission restricts clients of a published port",
        ),
        (
            "web GET /a/../user",
            Exit::Denied,
            "denied: the request cannot be evaluated, the path has a '.' or '..' segment",
        ),
    ] {
        assert_eq!(evaluate(&inbound, line), (exit, why.to_owned()), "{line}");
    }
}

#[test]
fn policy_permission_for_http_connect_applies_only_to_the_port_it_names() {
    let text = SLIDE.replacen(
        "} ]",
        r#"}, {"permission": {"method": "CONNECT", "resource": "tcp/5432"}, "allow": ["web"]}]"#,
        1,
    );
    let permissions = parse("policy.json", &text).expect("permissions");
    let request = |port| PolicyRequestArgs {
        method: "PUT".into(),
        path: "/x".into(),
        port,
    };
    for (caller, port, exit, why) in [
        ("web", None, Exit::Denied, "denied, except on tcp/5432"),
        (
            "web",
            Some(5432),
            Exit::Done,
            "allowed: 'web' may send anything on tcp/5432",
        ),
        (
            "web",
            Some(80),
            Exit::Denied,
            "denied: no permission allows 'web' to PUT /x",
        ),
        (
            "billing",
            None,
            Exit::Denied,
            "no permission names 'billing': the client may send any request if",
        ),
    ] {
        let (actual, because) = evaluate_file(permissions.clone(), caller, &request(port));
        assert!(
            actual == exit && because.starts_with(why),
            "{caller} {port:?}: {because}"
        );
    }
}

#[test]
fn policy_permission_without_a_port_defaults_to_the_only_published_port() {
    for (targets, expected) in [
        (&[][..], Some(80)),
        (&[8080, 8080], Some(8080)),
        (&[8080, 6379], None),
    ] {
        let published = |target: &u32| bulkhead_proto::wire::PublishedPort {
            target: *target,
            ..Default::default()
        };
        let mut spec = ServiceSpec {
            ports: targets.iter().map(published).collect(),
            ..Default::default()
        };
        let result = set(&mut spec, parse("policy.json", SLIDE).ok(), false);
        let port = result
            .ok()
            .and(spec.policy)
            .map(|policy| policy.permissions[0].port);
        assert_eq!(port, expected, "{targets:?}");
    }
}

#[test]
fn all_errors_in_a_policy_file_are_reported_together() {
    let text = SLIDE.replace("GET", "get").replace("/user/.*", "/user/(");
    let error = parse("policy.json", &text)
        .expect_err("the policy has two errors")
        .to_string();
    assert!(
        error.contains("permission 1: 'get'") && error.contains("permission 3:"),
        "{error}"
    );
    let error = parse("policy.json", r#"[{"allow": []}]"#)
        .expect_err("the policy is invalid")
        .to_string();
    assert!(error.contains("missing field `permission` at line 1"), "{error}");
}

#[test]
fn policy_generated_from_traffic_statistics_allows_only_the_observed_requests() {
    let seen = |caller: &str, request: &str, passed| TrafficStats {
        source: caller.into(),
        destination: "api".into(),
        request: request.into(),
        port: 53,
        allowed: passed,
        ..Default::default()
    };
    let calls = [
        seen("web", "GET /user/*", 9),
        seen("", "GET /user/*", 2),
        seen("web", "DELETE /user/*", 0),
        seen("backup", "CONNECT tcp/5432", 1),
        seen("web", "CONNECT tcp/53", 1), // not HTTP, on the port of its requests
        seen("dns", "UDP", 1),
        seen("old", "", 1),
    ];
    let want = r#"[
  {"permission":{"method":"GET","resource":"/user/[^/]+","port":53},"allow":["@outside","web"]},
  {"permission":{"method":"CONNECT","resource":"tcp/5432"},"allow":["backup"]},
  {"permission":{"method":"CONNECT","resource":"udp/53"},"allow":["dns"]}
]
"#;
    assert_eq!(format_policy_file(&suggest_permissions("api", &calls)), want);
}
