//! The dashboard, over plain HTTP. `make test-full ONLY=dashboard` tests it with a browser.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::time::Duration;

use bulkhead_tests::{CommandOutputReader, TestCluster, eventually, has_root, text};

/// The text that the test puts wherever users put secrets.
const PLANTED: &str = "planted5d1f8a37";

/// A running `bulkhead ui`, and a session in it.
pub(crate) struct Dashboard {
    _command: CommandOutputReader,
    /// The host name and the port of the login link.
    address: String,
    port: u16,
    prefix: String,
    cookie: String,
}

impl Dashboard {
    pub(crate) fn log_in(cluster: &TestCluster, flags: &str) -> Self {
        let mut command = CommandOutputReader::start(
            &mut cluster.command(&format!("ui --no-open --progress none {flags}")),
        );
        let link = command.wait_for_line("/login?token=");
        let [_, _, address, prefix, login] = link.split('/').collect::<Vec<_>>()[..] else {
            panic!("unexpected link: {link}");
        };
        let (_, port) = address
            .split_once(".localhost:")
            .expect("a name under .localhost");
        let port: u16 = port.parse().expect("a port");
        // A browser would send the link there first.
        assert!(TcpListener::bind((Ipv6Addr::LOCALHOST, port)).is_err());
        let mut dashboard = Self {
            _command: command,
            address: address.to_owned(),
            port,
            prefix: prefix.to_owned(),
            cookie: String::new(),
        };
        assert!(dashboard.get("").starts_with("HTTP/1.1 403 "));
        dashboard.cookie = between(&dashboard.get(login), "set-cookie: ", ";").to_owned();
        assert!(dashboard.get(login).starts_with("HTTP/1.1 403 "));
        dashboard
    }

    fn send(&self, method: &str, path: &str, header: &str, body: &str) -> TcpStream {
        let Self {
            address,
            prefix,
            cookie,
            ..
        } = self;
        let mut stream =
            TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).expect("connect to the dashboard");
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .expect("set a timeout");
        let request = format!(
            "{method} /{prefix}/{path} HTTP/1.1\r\nHost: {address}\r\nCookie: {cookie}\r\n{header}\r\nConnection: close\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).expect("send the request");
        stream
    }

    fn get(&self, path: &str) -> String {
        read(self.send("GET", path, "Accept: text/html", ""))
    }

    /// Submits the form of a confirmation page.
    fn confirm(&self, path: &str, origin: &str, fields: &str) -> String {
        let form = format!(
            "csrf={}&{fields}",
            between(&self.get(path), "name=\"csrf\" value=\"", "\"")
        );
        read(self.send("POST", path, &format!("Origin: http://{origin}"), &form))
    }

    /// Waits until a page contains `words`, and returns it.
    pub(crate) fn until(&self, path: &str, words: &str) -> String {
        eventually(words, || {
            let page = self.get(path);
            if page.contains(words) { Ok(page) } else { Err(page) }
        })
    }
}

fn read(mut stream: TcpStream) -> String {
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("read the response");
    response
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let found = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    found.unwrap_or_else(|| panic!("no '{start}' in: {text}")).0
}

#[test]
fn dashboard_follows_the_cluster_within_the_permissions_of_its_user() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    cluster.secret("password", PLANTED.as_bytes());
    cluster.ok(&format!(
        "service create --name web --secret password --env KEY={PLANTED} --label note=<script>label --publish 8080:80 web:1"
    ));
    let id = text(&cluster.list("service ls")[0], "id");
    let admin = Dashboard::log_in(&cluster, "");

    eventually("the task answers", || cluster.get("worker-1", 8080, "/health"));
    // The task logs the path, and responds with 404.
    cluster
        .get("worker-1", 8080, "/<script>log\u{202e}")
        .expect_err("an unknown path");
    let logs = admin.until("services/web?view=logs", "&lt;script&gt;log\\u{202e}");
    assert!(logs.contains("content-security-policy: default-src 'none'"));
    assert!(admin.get("security/nodes/worker-1").contains("password"));

    let scale = format!("actions/scale/{id}");
    let forged = admin.confirm(&scale, "127.0.0.1:8080", "replicas=3");
    assert!(forged.starts_with("HTTP/1.1 403 "), "{forged}");
    let mut updates = BufReader::new(admin.send("GET", "tasks", "Accept: text/event-stream", "")).lines();
    let mut wait_for_update = |words: &str| {
        let mut lines = updates.by_ref().take(100).map_while(Result::ok);
        assert!(
            lines.any(|line| line.contains(words)),
            "no update contains {words}"
        );
    };
    let secret = between(&logs, "data-events=\"", "\"");
    wait_for_update(&format!("event: page-{secret}"));
    wait_for_update("web.1");
    let scaled = admin.confirm(&scale, &admin.address, "replicas=2");
    assert!(scaled.starts_with("HTTP/1.1 303 "), "{scaled}");
    wait_for_update("web.2");

    cluster.ok(&format!("service update -d --env-add KEY={PLANTED}2 web"));
    admin.until("services/web?view=versions", "KEY");
    let task = format!("tasks/{}", text(&cluster.list("service ps web")[0], "id"));
    let rollback = format!("actions/rollback/{id}");
    let pages = "topology nodes nodes/worker-1 stacks services services/web services/web?view=versions tasks traffic security \
                 security?view=secrets security?view=access security?view=certificates security?view=signatures \
                 security/nodes/worker-1 security/nodes/manager-1 machines events";
    for path in pages.split(' ').chain(["", &task, &rollback]) {
        let page = admin.get(path);
        assert!(page.starts_with("HTTP/1.1 200 "), "{path}: {page}");
        assert!(
            !page.contains(PLANTED) && !page.contains("<script>"),
            "{path}: {page}"
        );
    }

    cluster.add_user("vera", "--role viewer");
    let viewer = Dashboard::log_in(&cluster, "--context vera");
    let denied = viewer.confirm(&scale, &viewer.address, "replicas=5");
    assert!(
        denied.starts_with("HTTP/1.1 403 ") && denied.contains("BH-E0045"),
        "{denied}"
    );
    assert_eq!(cluster.list("service ls")[0]["desired"], 2);
    admin.until("events?source=denied", "user/vera");
    cluster.ok("user update vera --role-add viewer --stack shop");
    cluster.ok("user update vera --role-rm viewer");
    assert!(
        !viewer
            .until("security?view=secrets", "only your own stacks")
            .contains("password")
    );
    assert!(!viewer.get("services").contains("services/web"));
    cluster.ok("user rm --yes vera");
    assert!(
        !viewer
            .until("nodes", "do not accept your credential")
            .contains("worker-1")
    );
}
