use super::*;

/// Returns an example access policy. It has HTTP permissions, a permission for a whole port, and a permission
/// for clients outside the cluster.
fn example_policy(callers: &[&str], audit: bool) -> InboundPolicy {
    let permission = |method: &str, resource: &str, allow: &[&str]| wire::Permission {
        method: method.into(),
        resource: resource.into(),
        port: if method == CONNECT { 0 } else { 80 },
        allow: allow.iter().map(|name| (*name).into()).collect(),
    };
    let policy = AccessPolicy {
        permissions: vec![
            permission("GET", "/user", &["web", "fulfillment", "payments"]),
            permission("POST", "/user", &["signup", "web"]),
            permission("DELETE", "/user/.*", &["web"]),
            permission(CONNECT, "tcp/5432", &["backup"]),
            permission("*", "/public/.*", &[EXTERNAL_CLIENT]),
        ],
        audit,
    };
    let callers: Vec<String> = callers.iter().map(|name| (*name).into()).collect();
    InboundPolicy::new(&callers, Some(&policy))
}

#[test]
fn access_policy_denies_a_request_that_no_permission_matches() {
    let say = example_policy(&[], false);
    for (caller, method, path, by) in [
        ("web", "GET", "/user", Some(0)),
        ("web", "GET", "/user/7", None),
        ("web", "get", "/user", None),
        ("signup", "GET", "/user", None),
        ("web", "DELETE", "/user/7", Some(2)),
        ("payments", "DELETE", "/user/7", None),
        ("web", "DELETE", "/x/user/7", None),
        (EXTERNAL_CLIENT, "PUT", "/public/a", Some(4)),
        (EXTERNAL_CLIENT, CONNECT, "/public/a", None),
        ("web", "DELETE", "/user/7;x=1", Some(2)),
        ("web", "DELETE", "/user;/7", None),
        ("web", "GET", "/user;x", None),
    ] {
        assert_eq!(
            say.find_permission(caller, "tcp/80", method, path.as_bytes()),
            by,
            "{caller} {method} {path}"
        );
    }
}

#[test]
fn client_listed_in_an_access_policy_may_send_only_the_permitted_requests() {
    let decided = example_policy(&["web", "old"], false);
    for (caller, place, access) in [
        ("web", "tcp/80", PortAccess::Requests),
        ("old", "tcp/80", PortAccess::Any),
        ("backup", "tcp/5432", PortAccess::Any),
        ("backup", "udp/5432", PortAccess::Denied),
        ("unknown", "tcp/80", PortAccess::Denied),
        (EXTERNAL_CLIENT, "tcp/80", PortAccess::Requests),
    ] {
        assert_eq!(decided.access(caller, place), access, "{caller} {place}");
    }
    let watched = example_policy(&["old"], true);
    assert_eq!(watched.access("old", "tcp/80"), PortAccess::Audited);
    assert_eq!(watched.access("unknown", "tcp/80"), PortAccess::Denied);
    assert_eq!(
        InboundPolicy::default().external_access("tcp/80"),
        PortAccess::Any,
        "a published port is open to all clients"
    );
    assert_eq!(watched.external_access("tcp/80"), PortAccess::Audited);
    for (caller, would) in [
        ("old", true),
        ("web", false),
        ("backup", false),
        (EXTERNAL_CLIENT, false),
    ] {
        assert_eq!(
            watched.would_allow(caller, "tcp/80", "PUT", b"/x"),
            would,
            "{caller}"
        );
    }
    assert!(watched.would_allow("backup", "tcp/5432", "PUT", b"/x"));
}

#[test]
fn http_permission_opens_only_its_own_tcp_port_even_in_audit_mode() {
    for audit in [false, true] {
        let policy = example_policy(&[], audit);
        assert_ne!(policy.access("web", "tcp/80"), PortAccess::Denied);
        for port in ["tcp/6379", "tcp/8", "tcp/800", "udp/80"] {
            assert_eq!(policy.access("web", port), PortAccess::Denied, "{port}");
            assert!(!policy.would_allow("web", port, "GET", b"/user"), "{port}");
        }
    }
}

#[test]
fn http_permission_without_a_port_is_invalid_and_allows_nothing() {
    assert_eq!(check_port("GET", 0), Err(PermissionError::MissingPort));
    assert_eq!(check_port("GET", 65_616), Err(PermissionError::MissingPort));
    assert_eq!(check_port(CONNECT, 80), Err(PermissionError::ExtraPort));
    let permissions = vec![wire::Permission {
        method: "*".into(),
        resource: "/.*".into(),
        allow: vec!["web".into()],
        port: 0,
    }];
    let policy = InboundPolicy::new(
        &["web".into()],
        Some(&AccessPolicy {
            permissions,
            audit: false,
        }),
    );
    for port in ["tcp/0", "tcp/80"] {
        assert_eq!(policy.access("web", port), PortAccess::Denied, "{port}");
    }
}

#[test]
fn client_service_allowed_on_one_port_cannot_connect_to_other_ports() {
    let policy = example_policy(&["app:5432", "web:6379", "web:80", "bad:0"], false);
    for (caller, port, access) in [
        ("app", "tcp/5432", PortAccess::Any),
        ("app", "udp/5432", PortAccess::Any),
        ("app", "tcp/22", PortAccess::Denied),
        ("web", "tcp/6379", PortAccess::Any),
        ("web", "tcp/80", PortAccess::Requests), // its permissions on that port take precedence
        ("bad", "tcp/22", PortAccess::Denied),
    ] {
        assert_eq!(policy.access(caller, port), access, "{caller} {port}");
    }
    let spec = ServiceSpec {
        allow_from: vec!["app:5432".into()],
        ..Default::default()
    };
    assert_eq!(allowed_clients(&spec, ["app", "other"]), ["app:5432", "other"]);
}

#[test]
fn policy_path_regex_must_match_the_whole_path_and_cannot_break_out_of_its_anchors() {
    assert!(check("GET", "/user|/group").is_ok());
    let either = compile("/user|/group", MAX_COMPILED_REGEX_BYTES).expect("an expression");
    assert!(either.is_match(b"/group") && !either.is_match(b"/user/7") && !either.is_match(b"/x/group"));
    for bad in ["/a)|(/b", "/a(", "/(?x)#", "/((a{100}){100}){100}"] {
        assert!(
            matches!(check("GET", bad), Err(PermissionError::Resource(..))),
            "{bad}"
        );
    }
    assert!(matches!(check("get", "/"), Err(PermissionError::Method(_))));
    assert!(matches!(check("GET", "user"), Err(PermissionError::Relative(_))));
    assert!(matches!(check("GET", "/user/*"), Err(PermissionError::Star(_))));
    assert!(matches!(
        check("GET", "/user?page=.*"),
        Err(PermissionError::Query(_))
    ));
    for good in ["^/user/.*$", "/users?", "/[^/*]+", "(?:/a|/b)"] {
        assert_eq!(check("GET", good), Ok(()), "{good}");
    }
    assert!(matches!(check(CONNECT, "/user"), Err(PermissionError::Port(_))));
    assert!(check(CONNECT, "tcp/5432").is_ok());
}

#[test]
fn ambiguous_http_request_path_is_rejected() {
    for (path, means) in [
        ("/user", Ok("/user")),
        ("/user/", Ok("/user/")),
        ("/us%65r/a%20b", Ok("/user/a b")),
        ("*", Ok("*")),
        ("", Err(RequestPathError::Relative)),
        ("http://a/user", Err(RequestPathError::Relative)),
        ("/public/%2e%2e/user", Err(RequestPathError::Dots)),
        ("/public/..;x/user", Err(RequestPathError::Dots)),
        ("/public%2fuser", Err(RequestPathError::Ambiguous)),
        ("/public/%252e", Err(RequestPathError::Ambiguous)),
        ("/public\\..\\user", Err(RequestPathError::Ambiguous)),
        ("/user%00", Err(RequestPathError::Ambiguous)),
        ("//user", Err(RequestPathError::Empty)),
        ("/user%4", Err(RequestPathError::Escape)),
        ("/user%+7", Err(RequestPathError::Escape)),
    ] {
        assert_eq!(
            resource(path),
            means.map(|expected: &str| expected.as_bytes().to_vec()),
            "{path}"
        );
    }
}

#[test]
fn ids_in_an_http_path_are_replaced_by_placeholders_to_form_a_route() {
    for (resource, like) in [
        ("/user/7", "/user/*"),
        (
            "/user/2f1c9d44-0000-4000-8000-1234567890ab/photo.png",
            "/user/*/photo.png",
        ),
        ("/v1/face", "/v1/face"),
        ("/", "/"),
    ] {
        let like_this = route_template(resource.as_bytes());
        assert_eq!(like_this, like);
        let pattern = compile(&pattern(&like_this), MAX_COMPILED_REGEX_BYTES).expect("an expression");
        assert!(pattern.is_match(resource.as_bytes()), "{resource}");
    }
    assert!(
        !compile(&pattern("/photo.png"), MAX_COMPILED_REGEX_BYTES)
            .expect("an expression")
            .is_match(b"/photoXpng")
    );
}

#[test]
fn http_method_and_url_overrides_are_detected_in_any_spelling() {
    assert!(
        has_method_override("a=1&_method=DELETE")
            && has_method_override("%5fMethod=PUT")
            && has_method_override("%zz")
    );
    assert!(!has_method_override("method=a&b=_method") && !has_method_override(""));
    assert!(is_override_header("X-HTTP-Method-Override") && is_override_header("x_original_url"));
    assert!(!is_override_header("x-request-id"));
    for query in [
        ".method=PUT",
        "+_method=PUT",
        "%20%2emethod=PUT",
        "_method%00x=PUT",
    ] {
        assert!(has_method_override(query), "{query}");
    }
    assert!(!has_method_override("payment.method=card") && is_override_header("x.original.url"));
}

#[test]
fn capture_groups_take_no_memory_in_a_compiled_expression() {
    let small = compile(&format!("/{}", "(a)".repeat(100)), 6 << 10).expect("only the letters have states");
    assert!(small.is_match(format!("/{}", "a".repeat(100)).as_bytes()));
}

#[test]
fn expressions_of_a_policy_share_one_size_limit() {
    let uuid = "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}";
    let ordinary = format!("/tenants/{uuid}/users/{uuid}/.*");
    for (method, resource, fits) in [
        ("GET", &*ordinary, true),
        ("GET", "/a{1000}", false),
        (CONNECT, "tcp/(5432|6379)", true),
        (CONNECT, "tcp/5{200}", false),
    ] {
        assert!(check(method, resource).is_ok(), "{resource}");
        let checked = check_in_policy(method, resource, limits::MAX_PERMISSIONS);
        assert_eq!(checked.is_ok(), fits, "{resource}");
    }
}

#[test]
fn policy_without_memory_for_its_expressions_decides_the_same_and_keeps_none() {
    let mut policy = example_policy(&[], false);
    assert!(policy.compiled_bytes() > 0);
    InboundPolicy::limit_compiled_bytes(vec![&mut policy], 0);
    assert_eq!(policy.compiled_bytes(), 0);
    assert!(policy.would_allow("web", "tcp/80", "DELETE", b"/user/7"));
    assert!(!policy.would_allow("web", "tcp/80", "DELETE", b"/group/7"));
    assert_eq!(policy.access("backup", "tcp/5432"), PortAccess::Any);
    assert!(
        policy
            .permissions
            .iter()
            .all(|rule| rule.compiled.get().is_none())
    );
    assert_eq!(policy.matching_steps("web", "tcp/80", "DELETE", b"/"), usize::MAX);
}
