use super::*;
use proptest::prelude::*;

const PREFIXES: [&str; 3] = ["/api/admin", "/api", ""];

#[test]
fn path_selects_the_longest_prefix_unless_a_backend_could_read_it_differently() {
    let select = |path| {
        select_route(PREFIXES.into_iter(), path)
            .map(|index| PREFIXES[index])
            .ok()
    };
    for (path, prefix) in [
        ("/api", "/api"),
        ("/apiary", ""),
        ("/api/admin/", "/api/admin"),
        ("/api/projects/a%2Fb//c;v=1", "/api"),
        ("/.well-known/100%", ""),
    ] {
        assert_eq!(select(path), Some(prefix), "{path}");
    }
    for path in [
        "/api/../x",
        "/api/%2e%2E/x",
        "/api/%252e%252e/x",
        "/api/..;/x",
        "/api/..\\x",
        "/api/.%09./x",
        "/api/x%2f..%2f..",
        "//api",
        "/%61pi",
        "/api;x/admin",
        "/api%2Fadmin",
        "/api/;x%2fy/admin",
    ] {
        assert_eq!(select(path), None, "{path}");
        assert_eq!(select_route([""].into_iter(), path), Ok(0), "{path}");
    }
}

#[test]
fn host_must_be_the_server_name() {
    let origin = RequestOrigin::new("shop.test".into(), [127, 0, 0, 1].into());
    for host in ["shop.test", "SHOP.test.", "shop.test:8443"] {
        assert!(origin.is_named_by(host), "{host}");
    }
    for host in [
        "",
        "a.shop.test",
        "shop.test..",
        "shop.test:1@evil.test",
        "a@shop.test",
        "shop.test:443/a",
        "shop.test, b",
    ] {
        assert!(!origin.is_named_by(host), "{host}");
    }
    let both = Request::get("https://shop.test/")
        .header(HOST, "evil.test")
        .body(());
    assert_eq!(
        origin.host_of(&both.expect("a request")),
        Err(Rejection::Misdirected)
    );
}

/// Applies one of the steps with which servers normalize a path.
fn normalize(path: &str, step: u8) -> String {
    match step {
        0 => path
            .replace("%2e", ".")
            .replace("%2f", "/")
            .replace("%61", "a")
            .replace("%25", "%"),
        1 => path.replace('\\', "/"),
        2 => path.replace("//", "/"),
        3 => Vec::from_iter(path.split('/').filter_map(|segment| segment.split(';').next())).join("/"),
        _ => {
            let mut segments = Vec::new();
            for segment in path.split('/').skip(1) {
                match segment {
                    "." => {}
                    ".." => drop(segments.pop()),
                    name => segments.push(name),
                }
            }
            format!("/{}", segments.join("/"))
        }
    }
}

proptest! {
    #[test]
    fn no_normalization_moves_an_accepted_path_to_another_route(
        path in r"/(api/)?(api|%61pi|admin|x|/|/|\.|\.\.|%2e|%252e|%2f|%252f|;|\\){0,6}",
        steps in prop::collection::vec(0..5_u8, 0..6),
    ) {
        if let Ok(route) = select_route(PREFIXES.into_iter(), &path) {
            let read = steps.into_iter().fold(path, |path, step| normalize(&path, step));
            prop_assert_eq!(PREFIXES.iter().position(|prefix| path_matches(prefix, &read)), Some(route), "{}", read);
        }
    }
}

#[test]
fn empty_path_reaches_the_backend_as_a_slash() {
    let origin = RequestOrigin::new("shop.test".into(), [192, 0, 2, 1].into());
    for (url, target) in [
        ("https://shop.test", "/"),
        ("https://shop.test#a", "/"),
        ("https://shop.test?a", "/?a"),
    ] {
        let mut request = Request::post(url).body(String::new()).expect("a request");
        let head = check(&mut request, &origin, ClientTrust::Untrusted).expect("a valid head");
        let sent = head.backend_request(&request, String::new(), HttpVersion::Http1);
        assert_eq!(sent.expect("a valid target").uri().to_string(), target);
    }
}
