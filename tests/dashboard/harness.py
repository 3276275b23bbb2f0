"""Starts a development cluster, its dashboard and a browser, for the tests that run.sh runs."""

import contextlib
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

from selenium import webdriver
from selenium.common.exceptions import NoSuchElementException, StaleElementReferenceException
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By
from selenium.webdriver.firefox.service import Service as FirefoxService

BIN = Path(os.environ["BULKHEAD_BIN"]).resolve()
SUBNET = "127.77.49"
TIMEOUT_SECONDS = 90


def until(what, check, interval=0.1):
    """Repeats `check` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        try:
            if value := check():
                return value
        except (NoSuchElementException, StaleElementReferenceException):
            pass  # the page is loading or changing
        time.sleep(interval)
    raise AssertionError(f"timed out waiting for {what}")


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def running(command, **options):
    """Runs a command in the background, and kills it at the end of the block."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def suspended(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


class Cluster:
    """Three managers and two workers, with their own directory and contexts."""

    def __init__(self):
        self.directory = Path(tempfile.mkdtemp(prefix="bulkhead-dashboard."))
        self.directory.chmod(0o711)  # every node's user must be able to traverse it
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("BULKHEAD_")}
        self.environment.update(XDG_CONFIG_HOME=f"{self.directory}/config", BULKHEAD_DEV_DIR=f"{self.directory}/dev")

    def up(self):
        self.run(f"dev up --managers 3 --workers 2 --subnet {SUBNET}")
        self.run(f"image pack {BIN}/bulkhead-probe -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve")

    def down(self):
        self.run("dev down")
        shutil.rmtree(self.directory)

    def run(self, line, stdin=""):
        """Runs a command of the CLI that must succeed, and returns its output."""
        command = [BIN / "bulkhead", *line.split()]
        result = subprocess.run(command, env=self.environment, input=stdin, capture_output=True, text=True, timeout=300)
        assert result.returncode == 0, f"bulkhead {line}: {result.stderr}"
        return result.stdout.strip()

    def start(self, line, binary="bulkhead"):
        return running([BIN / binary, *line.split()], env=self.environment, stderr=subprocess.DEVNULL)

    @contextlib.contextmanager
    def unjoined_standby(self):
        """Runs a standby that has not joined, and yields the path of its socket."""
        data = self.directory / "spare"
        data.mkdir(mode=0o700)
        with self.start(f"--standby --data {data}", "bulkhead-manager"):
            until("the socket", (data / "manager.sock").exists)
            yield data / "manager.sock"

    def json(self, line):
        return json.loads(self.run(f"{line} --format json"))

    def pid(self, node, binary):
        processes = self.json(f"dev status --filter name={node}")[0]["processes"]
        return next(process["pid"] for process in processes if process["name"] == binary)


class Dashboard:
    """A running `bulkhead ui`."""

    def __init__(self, cluster, flags=""):
        command = [BIN / "bulkhead", "ui", "--no-open", *flags.split()]
        self.process = subprocess.Popen(command, env=cluster.environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                                        stderr=subprocess.DEVNULL, text=True)
        self.link = self._read_link()
        self.base = self.link.split("login?")[0]
        self.host, self.port = urlsplit(self.link).hostname, urlsplit(self.link).port

    def _read_link(self):
        assert select.select([self.process.stdout], [], [], TIMEOUT_SECONDS)[0], "bulkhead ui printed nothing"
        link = self.process.stdout.readline().strip()
        assert link, "bulkhead ui has exited"
        return link

    def new_link(self):
        self.process.send_signal(signal.SIGUSR1)
        return self._read_link()

    @contextlib.contextmanager
    def tunnel(self):
        """Forwards another port through OpenSSH, as the guide does. Yields the client's process and a login link for that port."""
        with tempfile.TemporaryDirectory() as directory:
            key = f"{directory}/key"
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
            server = (f"/usr/sbin/sshd -D -f /dev/null -h {key} -o ListenAddress=127.0.0.1:22 -o AuthorizedKeysFile={key}.pub "
                      "-o StrictModes=no -o PidFile=none -o UsePAM=yes -o AuthenticationMethods=publickey")
            client = (f"ssh -N -F /dev/null -i {key} -o UserKnownHostsFile=/dev/null -o StrictHostKeyChecking=no -o LogLevel=error "
                      f"-o ExitOnForwardFailure=yes -L 127.0.0.1:8400:127.0.0.1:{self.port} -L [::1]:8400:127.0.0.1:{self.port} 127.0.0.1")
            with running(server.split()):
                until("sshd", lambda: is_listening(22))
                with running(client.split()) as process:
                    until("the tunnel", lambda: is_listening(8400))
                    yield process, self.new_link().replace(f":{self.port}/", ":8400/")

    def stop(self):
        self.process.terminate()
        self.process.communicate(timeout=TIMEOUT_SECONDS)


class Page:
    """What the tests do with either browser."""

    def find(self, selector):
        return self.find_element(By.CSS_SELECTOR, selector)

    def text(self, selector="main"):
        return self.find(selector).text

    def follow(self, label):
        until(f"the link {label}", lambda: self.find_element(By.LINK_TEXT, label).click() or True)

    def until_shown(self, words, selector="main"):
        try:
            until(f"'{words}' in {selector}", lambda: words in self.text(selector))
        except AssertionError as error:
            raise AssertionError(f"{error}; {self.current_url} shows:\n{self.text('body')}") from None

    def open(self, url):
        """Opens a page, waits until it is live, and marks it so that `was_reloaded` can tell."""
        self.get(url)
        self.until_shown("Live", "#connection")
        self.execute_script("window.marked = true")

    def record_announcements(self):
        """Starts to record each change of a live region, which a screen reader would read out."""
        self.execute_script("""
            const LIVE = "[role=alert], [role=status]";
            window.announced = [];
            new MutationObserver((changes) => {
                const nodes = changes.flatMap((change) => [change.target, ...change.addedNodes]);
                const regions = new Set(nodes.map((node) => (node.closest ? node : node.parentElement)?.closest(LIVE)));
                for (const region of regions) if (region?.textContent) window.announced.push(region.textContent);
            }).observe(document.body, { subtree: true, childList: true, characterData: true });""")

    def announcements(self, words):
        return [text for text in self.execute_script("return window.announced") if words in text]

    def was_reloaded(self):
        return not self.execute_script("return window.marked")


class Chromium(Page, webdriver.Chrome):
    """Headless Chromium, which can reach only loopback."""

    def __init__(self, javascript=True):
        options = webdriver.ChromeOptions()
        options.binary_location = shutil.which("chromium")
        for flag in ["headless=new", "window-size=1280,900", "disable-gpu", "disable-dev-shm-usage", "no-proxy-server",
                     "disable-background-networking", "disable-component-update", "disable-sync",
                     "host-resolver-rules=MAP rebound.example 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE *.localhost",
                     "no-sandbox"]:  # Chromium's sandbox does not run as root
            options.add_argument(f"--{flag}")
        if not javascript:
            options.add_experimental_option("prefs", {"profile.managed_default_content_settings.javascript": 2})
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        super().__init__(service=Service(shutil.which("chromedriver")), options=options)

    def console(self):
        """Returns the warnings and errors since the last call. They include violations of the Content Security Policy."""
        return [entry["message"] for entry in self.get_log("browser") if entry["level"] in ("WARNING", "SEVERE")]


class Firefox(Page, webdriver.Firefox):
    """Headless Firefox."""

    def __init__(self, javascript=True):
        options = webdriver.FirefoxOptions()
        options.binary_location = shutil.which("firefox-esr")
        for flag in ["headless", "width=1280", "height=900"]:
            options.add_argument(f"--{flag}")
        options.set_preference("javascript.enabled", javascript)
        options.set_preference("network.dns.localDomains", "rebound.example")
        service = FirefoxService(shutil.which("geckodriver"), service_args=["--allow-system-access"], log_path=os.devnull)
        super().__init__(service=service, options=options)

    def console(self):
        """Returns the errors of web pages since the last call. They include violations of the Content Security Policy."""
        with self.context(self.CONTEXT_CHROME):
            return self.execute_script("""
                const entries = Services.console.getMessageArray();
                Services.console.reset();
                return entries
                    .filter((entry) => entry instanceof Ci.nsIScriptError && entry.logLevel === entry.error)
                    .filter((entry) => entry.sourceName.startsWith("http:"))
                    .map((entry) => entry.message);""")


Browser = {"chromium": Chromium, "firefox": Firefox}[os.environ.get("DASHBOARD_BROWSER", "chromium")]
