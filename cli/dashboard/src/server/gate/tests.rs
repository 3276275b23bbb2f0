use bulkhead_platform::environment::SystemEntropy;

use super::*;

fn headers(pairs: &[(HeaderName, &str)]) -> HeaderMap {
    let header = |(name, value): &(HeaderName, &str)| (name.clone(), value.parse().expect("a valid header"));
    pairs.iter().map(header).collect()
}

fn gate() -> Gate {
    Gate::new(&SystemEntropy).expect("entropy")
}

fn login_token(gate: &mut Gate) -> String {
    let link = gate.create_link(&SystemEntropy, 0).expect("entropy");
    link.split_once("token=").expect("a token").1.to_owned()
}

/// Logs in at time 0, and returns the `Cookie` header of the session.
fn log_in(gate: &mut Gate) -> String {
    let token = login_token(gate);
    let cookie = gate.log_in(&token, 0).expect("a new link");
    cookie.split_once(';').expect("attributes").0.to_owned()
}

#[test]
fn dashboard_login_link_works_once_and_expires() {
    let mut gate = gate();
    let (first, second) = (login_token(&mut gate), login_token(&mut gate));
    for wrong in ["", &first[1..], &gate.base()] {
        assert_eq!(gate.log_in(wrong, 0), Err(Rejection::InvalidLink));
    }
    assert!(gate.log_in(&first, 0).is_ok());
    assert_eq!(gate.log_in(&first, 0), Err(Rejection::InvalidLink));
    assert_eq!(
        gate.log_in(&second, millis(LOGIN_LINK_LIFETIME)),
        Err(Rejection::InvalidLink)
    );
}

#[test]
fn dashboard_cookie_is_limited_to_the_secret_prefix_and_hidden_from_scripts() {
    let mut gate = gate();
    let token = login_token(&mut gate);
    let cookie = gate.log_in(&token, 0).expect("a new link");
    assert!(cookie.ends_with(&format!("; Path={}; HttpOnly; SameSite=Strict", gate.base())));
    assert!(!cookie.contains(&token));
    assert_ne!(gate.base(), self::gate().base());
}

#[test]
fn dashboard_rejects_requests_for_other_host_names() {
    let gate = gate();
    let path = format!("{}nodes", gate.base());
    let own = gate.host_name();
    for host in [own, &format!("{own}:8000")] {
        assert_eq!(
            gate.locate(&headers(&[(HOST, host)]), &path),
            Ok("nodes"),
            "{host}"
        );
    }
    for host in [
        "evil.example:8000",
        "127.0.0.1.evil.example",
        "a.localhost",
        &format!("{own}:1@evil.example"),
        &format!("a.{own}"),
        // Another server may have used these origins before.
        "127.0.0.1:8000",
        "localhost:8000",
        "[::1]:8000",
        self::gate().host_name(),
        "",
    ] {
        assert_eq!(
            gate.locate(&headers(&[(HOST, host)]), &path),
            Err(Rejection::ForeignHost),
            "{host}"
        );
    }
    for hosts in [&[][..], &[(HOST, own), (HOST, "evil.example")]] {
        assert_eq!(gate.locate(&headers(hosts), &path), Err(Rejection::ForeignHost));
    }
}

#[test]
fn path_without_the_prefix_is_not_served() {
    let gate = gate();
    for path in ["/", "//", "/nodes", "/login", "/x/nodes", &self::gate().base()] {
        assert_eq!(
            gate.locate(&headers(&[(HOST, gate.host_name())]), path),
            Err(Rejection::UnknownPrefix)
        );
    }
}

#[test]
fn session_needs_its_cookie_and_expires_when_idle() {
    let mut gate = gate();
    let cookie = log_in(&mut gate);
    let mut accepts = |cookie: &str, now| gate.authenticate(&headers(&[(COOKIE, cookie)]), now).is_ok();
    assert!(!accepts("bulkhead_session=", 0) && !accepts(&format!("{cookie}a"), 0));
    assert!(accepts(
        &format!("bulkhead_session=planted; other=é; {cookie}"),
        0
    ));
    let idle = millis(SESSION_IDLE_TIMEOUT);
    assert!(accepts(&cookie, idle - 1) && accepts(&cookie, 2 * idle - 2));
    assert!(!accepts(&cookie, 3 * idle));
}

#[test]
fn dashboard_change_needs_its_own_origin_and_csrf_token() {
    let mut gate = gate();
    let [session, other] = [(); 2].map(|()| {
        let cookie = log_in(&mut gate);
        gate.authenticate(&headers(&[(COOKIE, &cookie)]), 0)
            .expect("a session")
    });
    let (host, token) = ((HOST, "127.0.0.1:8000"), session.csrf_token.expose());
    let from = |origin| headers(&[host.clone(), (ORIGIN, origin)]);
    assert_eq!(
        session.authorize_change(&from("http://127.0.0.1:8000"), token),
        Ok(())
    );
    for (headers, token) in [
        (from("http://127.0.0.1:8000"), ""),
        (from("http://127.0.0.1:8000"), other.csrf_token.expose()),
        (from("http://127.0.0.1:8080"), token),
        (from("null"), token),
        (headers(std::slice::from_ref(&host)), token),
        (headers(&[]), token),
    ] {
        assert_eq!(session.authorize_change(&headers, token), Err(Rejection::Forged));
    }
}
