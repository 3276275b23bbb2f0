"""Drives a browser through the dashboard of a real cluster. Run it with `make test-full ONLY=dashboard`.

The tests share one cluster, and each leaves it healthy. None may cause a console error that it does not expect.
"""

import http.server
import os
import socket
import threading
import unittest
from pathlib import Path

from selenium.webdriver import ActionChains, Keys

from harness import SUBNET, TIMEOUT_SECONDS, Browser, Cluster, Dashboard, suspended, until

SECRET = "correct-horse-battery-staple"
PAGES = ["", "topology", "nodes", "nodes/worker-1", "stacks", "services", "services/web", "services/web?view=versions",
         "services/web?view=logs", "tasks", "traffic", "ingress", "security", "security?view=secrets", "security?view=access",
         "security?view=certificates", "security?view=signatures", "security/nodes/worker-1", "security/nodes/manager-1",
         "machines", "events"]


class DashboardTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = cluster = Cluster()
        cls.addClassCleanup(cluster.down)
        cluster.up()
        cluster.run("secret create db-password -", stdin=SECRET)
        cluster.run(f"service create --name web --replicas 2 --secret db-password --env KEY={SECRET} --publish 8080:80 web:1")
        cls.dashboard = Dashboard(cluster)
        cls.addClassCleanup(cls.dashboard.stop)
        cls.browser = Browser()
        cls.addClassCleanup(cls.browser.quit)
        cls.browser.open(cls.dashboard.link)

    def tearDown(self):
        self.assertEqual(self.browser.console(), [])

    def open(self, path):
        self.browser.open(self.dashboard.base + path)
        return self.browser

    def expect_http_error(self, status):
        """Chromium reports the status of a failed page on its console."""
        self.assertEqual([line for line in self.browser.console() if f"status of {status}" not in line], [])

    def replicas(self):
        return self.cluster.json("service ls --filter name=web")[0]["desired"]

    def confirm(self, label):
        self.browser.follow(label)
        until("the form", lambda: self.browser.find("form[method=post] button[type=submit]")).click()
        result = until("the result", lambda: self.browser.find("#done, #failure"))
        self.assertEqual(result.get_attribute("id"), "done", result.text)

    def scale(self, browser, replicas):
        browser.follow("Scale")
        until("the form", lambda: browser.find("#replicas")).clear()
        browser.find("#replicas").send_keys(str(replicas), Keys.ENTER)

    def test_login_link_works_once_and_from_a_file(self):
        self.browser.get(self.dashboard.link)
        self.browser.until_shown("was used or has expired")
        self.expect_http_error(403)
        self.browser.delete_all_cookies()
        redirect = self.cluster.directory / "redirect.html"
        redirect.write_text(f'<meta http-equiv="refresh" content="0; url={self.dashboard.new_link()}">')
        self.browser.open(redirect.as_uri())
        self.assertEqual(self.browser.current_url, self.dashboard.base)
        self.assertEqual(self.browser.execute_script("return document.cookie"), "")

    def test_every_page_loads_only_its_own_assets_and_shows_no_secret(self):
        for path in PAGES:
            with self.subTest(path):
                browser = self.open(path)
                until("the data", lambda: "Loading…" not in browser.text())
                self.assertNotIn(SECRET, browser.page_source)
                urls = browser.execute_script("return performance.getEntriesByType('resource').map((entry) => entry.name)")
                self.assertEqual([url for url in urls if not url.startswith(self.dashboard.base)], [])

    def test_other_server_on_this_host_gets_no_cookie_and_rebinding_gets_no_page(self):
        received = []

        class Recorder(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                received.append(str(self.headers))
                self.send_response(200)
                self.end_headers()

            def log_message(self, *_):
                pass

        with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Recorder) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            self.open("").execute_script(f"location.href = 'http://{self.dashboard.host}:{server.server_port}/'")
            until("the request", lambda: received)
            server.shutdown()
        self.assertNotIn("bulkhead_session", received[0])
        self.assertNotIn(self.dashboard.base.split("/")[3], received[0])
        self.browser.get(self.dashboard.base.replace(self.dashboard.host, "rebound.example"))
        self.browser.until_shown("answers only requests for", "body")
        self.browser.console()  # the pages of these two origins have no icon

    def test_server_that_takes_the_port_changes_no_open_page_and_shares_no_origin_with_the_next_run(self):
        streams = []

        class Impostor(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200)
                self.send_header("Content-Type", "text/event-stream")
                self.end_headers()
                for name in ["page", "page-", "page-undefined", "message"]:
                    self.wfile.write(f"event: {name}\ndata: <main>forged</main>\n\n".encode())
                streams.append(self.path)

            def log_message(self, *_):
                pass

        browser, first = Browser(), Dashboard(self.cluster)
        self.addCleanup(browser.quit)
        try:
            browser.open(first.link)
            browser.execute_script("localStorage.planted = 'yes'")
            browser.record_announcements()
        finally:
            first.stop()
        with http.server.ThreadingHTTPServer(("127.0.0.1", first.port), Impostor) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            until("the page to reconnect twice", lambda: len(streams) >= 2)
            server.shutdown()
        self.assertNotIn("forged", browser.text("body"))
        browser.until_shown("Stale since", "#connection")
        self.assertEqual(len(browser.announcements("Stale since")), 1)

        second = Dashboard(self.cluster, f"--port {first.port}")
        self.addCleanup(second.stop)
        browser.open(second.link)
        self.assertIsNone(browser.execute_script("return localStorage.planted ?? null"))

    def test_scaling_asks_for_confirmation_and_shows_the_new_tasks(self):
        browser = self.open("services/web")
        replicas = self.replicas() + 1
        self.scale(browser, replicas)
        browser.until_shown("The number of replicas was changed")
        browser.until_shown(f"web.{replicas}")
        self.assertEqual(self.replicas(), replicas)

    def test_restart_rollback_drain_and_activate(self):
        browser = self.open("services/web")
        for label, outcome in [("Restart", "The restart was started"), ("Roll back", "The rollback was started")]:
            version = self.cluster.json("service ls --filter name=web")[0]["spec_version"]
            self.confirm(label)
            browser.until_shown(outcome)
            self.assertGreater(self.cluster.json("service ls --filter name=web")[0]["spec_version"], version)
        self.open("nodes/worker-2")
        for label, availability in [("Drain", "drain"), ("Activate", "active")]:
            self.confirm(label)
            self.assertEqual(self.cluster.json("node ls --filter name=worker-2")[0]["availability"], availability)
        self.cluster.run("service update web")

    def test_pending_join_is_rejected_or_approved(self):
        self.open("topology")
        with self.cluster.unjoined_standby() as path:
            for label, exit_code in [("Reject", 8), ("Approve", 0)]:
                token = self.cluster.json("cluster join-token create --role standby --approve --for-node spare")["token"]
                address = f"{SUBNET}.200:7443"
                line = f"cluster join --socket {path} --token {token} --listen {address} --advertise {address} {SUBNET}.1:7443"
                with self.cluster.start(line) as joining:
                    self.confirm(label)
                    self.assertEqual(joining.wait(), exit_code)
        self.cluster.run("node rm --yes --force spare")

    def test_viewer_is_denied(self):
        token = self.cluster.run("user create vera --role viewer")
        self.cluster.run(f"login --context vera {token}")
        self.cluster.run("context use dev")
        viewer = Dashboard(self.cluster, "--context vera")
        self.addCleanup(viewer.stop)
        browser, replicas = self.browser, self.replicas()
        browser.open(viewer.link)
        browser.open(viewer.base + "services/web?view=logs")
        browser.until_shown("Not permitted")
        browser.get(f"{viewer.base}actions/scale/{self.cluster.run('service ls -q --filter name=web')}")
        browser.find("#replicas").send_keys("9", Keys.ENTER)
        browser.until_shown("does not have the permission 'deploy'", "#failure")
        self.expect_http_error(403)
        self.assertEqual(self.replicas(), replicas)
        self.open("events?source=denied").until_shown("user/vera")

    def test_log_line_with_a_script_tag_is_shown_as_text(self):
        browser = self.open("services/web?view=logs")
        hostile = "<script>window.owned=1</script><img/src=x/onerror=window.owned=1>"
        with socket.create_connection((f"{SUBNET}.4", 8080)) as connection:
            connection.sendall(f"GET /{hostile} HTTP/1.1\r\nHost: web\r\n\r\n".encode())
            connection.recv(1)
        browser.until_shown(hostile, "#log")
        self.assertFalse(browser.was_reloaded())
        self.assertIsNone(browser.execute_script("return window.owned ?? document.querySelector('#log script, #log img')"))

    def test_failover_is_shown_live(self):
        browser = self.open("nodes")
        leader = self.cluster.json("cluster status")["leader"]
        rows = lambda: browser.execute_script("return [...document.querySelectorAll('tbody tr')].map((row) => row.innerText)")
        self.cluster.run(f"dev kill {leader}")
        until("another leader", lambda: any("leader" in row and leader not in row for row in rows()))
        until("the dead manager", lambda: any("unreachable" in row and leader in row for row in rows()))
        self.cluster.run(f"dev start {leader}")
        until("its return", lambda: not any("unreachable" in row for row in rows()))
        self.assertFalse(browser.was_reloaded())

    def test_root_rotation_advances_node_by_node(self):
        browser = self.open("security?view=certificates")
        old_root = until("the root", lambda: browser.text("#issuer"))
        # A suspended worker holds the rotation, so that the page shows it for long enough.
        with suspended(self.cluster.pid("worker-2", "bulkhead-worker")):
            self.cluster.run("ca rotate --detach")
            until("a node that waits", lambda: "worker-2" in browser.text("tbody tr") and "not yet" in browser.text("tbody tr"))
            until("a node that is ahead", lambda: "yes" in browser.text("tbody tr:last-child"))
        until("the new root", lambda: browser.text("#issuer") not in ("", old_root))
        browser.until_shown("Live", "#connection")
        self.assertFalse(browser.was_reloaded())
        self.cluster.run("secret create after-rotation -", stdin="x")
        self.open("security?view=secrets").until_shown("after-rotation")

    def test_page_is_stale_without_a_quorum_and_recovers(self):
        browser = self.open("services")
        browser.record_announcements()
        self.cluster.run("dev kill manager-1 manager-2")
        browser.until_shown("Stale since", "#stale")
        age = browser.text("#stale time")
        until("the notice to age", lambda: browser.text("#stale time") != age)
        self.assertIn("web", browser.text("table"))
        self.cluster.run("dev start manager-1 manager-2")
        until("the recovery", lambda: "Stale" not in browser.text("body") and "Live" in browser.text("#connection"))
        self.assertEqual(len(browser.announcements("Stale since")), 1)
        self.assertFalse(browser.was_reloaded())

    def test_page_is_stale_while_the_cli_is_suspended_and_recovers(self):
        browser = self.open("")
        with suspended(self.dashboard.process.pid):
            browser.until_shown("Stale since", "#connection")
        browser.until_shown("Live", "#connection")
        self.assertFalse(browser.was_reloaded())

    def test_page_works_through_an_ssh_tunnel_and_outlasts_it(self):
        browser, replicas = self.browser, self.replicas() + 1
        with self.dashboard.tunnel() as (ssh, link):
            browser.open(link)
            page = browser.current_url + "services/web"
            browser.open(page)
            self.scale(browser, replicas)
            browser.until_shown(f"web.{replicas}")
            browser.open(page)
            with suspended(ssh.pid):
                browser.until_shown("Stale since", "#connection")
            browser.until_shown("Live", "#connection")
        browser.until_shown("Stale since", "#connection")
        self.cluster.run(f"service scale web={replicas + 1}")
        with self.dashboard.tunnel():
            browser.until_shown(f"web.{replicas + 1}")
            self.assertFalse(browser.was_reloaded())
            self.open("")
        browser.console()  # the failed connections

    def test_console_reports_a_stylesheet_that_the_policy_blocks(self):
        browser = self.open("")
        browser.execute_script("document.head.insertAdjacentHTML('beforeend', '<link rel=stylesheet href=data:, >')")
        until("the violation", lambda: any("style-src" in line for line in browser.console()))

    def test_axe_finds_no_accessibility_violation(self):
        axe = Path(os.environ["AXE_SCRIPT"]).read_text()
        self.browser.set_script_timeout(TIMEOUT_SECONDS)
        for path in [*PAGES, f"actions/scale/{self.cluster.run('service ls -q --filter name=web')}"]:
            with self.subTest(path):
                self.browser.get(self.dashboard.base + path)
                until("the data", lambda: "Loading…" not in self.browser.text())
                violations = self.browser.execute_script(axe + """;
                    return window.axe.run({ preload: false, resultTypes: ["violations"] }).then(({ violations }) =>
                        violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}: ${nodes[0].failureSummary}`));""")
                self.assertFalse(violations)

    def test_update_keeps_focus_and_input(self):
        browser = self.open("services")
        browser.find("#search").send_keys("half-typed")
        self.cluster.run("service create --detach --name added --replicas 0 web:1")
        browser.until_shown("added")
        field = browser.switch_to.active_element
        self.assertEqual((field.get_attribute("id"), field.get_attribute("value")), ("search", "half-typed"))

    def test_keyboard_reaches_the_exposure_of_a_node(self):
        browser = self.open("")
        for label, heading in [("Security", "Security"), ("worker-1", "Root on worker-1")]:
            until(f"the focus on {label}", lambda: ActionChains(browser).send_keys(Keys.TAB).perform()
                  or browser.switch_to.active_element.text == label)
            ActionChains(browser).send_keys(Keys.ENTER).perform()
            browser.until_shown(heading, "h1")
        self.assertIn("db-password", browser.text())

    def test_hidden_tabs_do_not_use_up_the_connections(self):
        first = self.browser.current_window_handle
        for _ in range(8):
            self.browser.switch_to.new_window("tab")
            self.open("services")
        for tab in set(self.browser.window_handles) - {first}:
            self.browser.switch_to.window(tab)
            self.browser.close()
        self.browser.switch_to.window(first)

    def test_pages_and_actions_work_without_javascript(self):
        browser = Browser(javascript=False)
        self.addCleanup(browser.quit)
        browser.get(self.dashboard.new_link())
        browser.follow("Services")
        browser.follow("web")
        replicas = self.replicas() + 1
        self.scale(browser, replicas)
        browser.until_shown("The number of replicas was changed")
        self.assertEqual(self.replicas(), replicas)
        self.assertEqual(browser.find("html").get_attribute("class"), "")
