"""Paths, waiting and processes. All state is in files, so another run can continue with a cluster that was kept."""

import os
import select
import shlex
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

IMAGES = Path(os.environ["WORK"], "images")
STATE = Path(os.environ["WORK"], "state")
REPORTS = Path(os.environ["REPORTS"])
# Whatever takes longer counts as hung.
WAIT_SECONDS = int(os.environ.get("WAIT_TIMEOUT", 300))

T = TypeVar("T")


class Unavailable(Exception):
    """A command or a query has failed. That is expected during a fault, so `eventually` tries again."""


def step(message: str) -> None:
    """Reports progress. `sort REPORTS/*.log` merges it with the logs of the nodes."""
    now = time.time()
    line = f"{time.strftime('%T', time.localtime(now))}.{int(now % 1 * 1000):03} suite: {message}"
    print(line, flush=True)
    with open(REPORTS / "suite.log", "a") as log:
        print(line, file=log)


def eventually(description: str, probe: Callable[[], T | None], interval: float = 1) -> T:
    """Returns the first true result of `probe`."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        cause = None
        try:
            if result := probe():
                return result
        except Unavailable as error:
            cause = error
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting until {description}") from cause
        time.sleep(interval)


def run(command: str, stdin: str = "") -> str:
    """Runs a shell command on the host, and returns its output."""
    result = subprocess.run(["sh", "-ec", command], input=stdin, capture_output=True, text=True, timeout=2 * WAIT_SECONDS)
    if result.returncode != 0:
        raise Unavailable(f"`{command}` exited with {result.returncode}: {result.stdout}{result.stderr}")
    return result.stdout.strip()


class Daemon:
    """A background process, whose output goes to REPORTS/NAME.log with the host's time."""

    def __init__(self, name: str):
        self.name = name
        self.log = REPORTS / f"{name}.log"
        self.pid_file = STATE / f"{name}.pid"

    @property
    def is_started(self) -> bool:
        return self.pid_file.exists()

    def start(self, command: str) -> None:
        """Starts a command, which is split into words as by a shell."""
        stamp = 'while read -r line; do now=$EPOCHREALTIME; printf "%(%T)T.%s $0: %s\\n" "${now::-7}" "${now: -6:3}" "$line"; done'
        with open(self.log, "a") as log:
            logger = subprocess.Popen(["bash", "-c", stamp, self.name], stdin=subprocess.PIPE, stdout=log, stderr=log, process_group=0)
        assert logger.stdin
        with logger.stdin as pipe:
            process = subprocess.Popen(shlex.split(command), stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, process_group=0)
        self.pid_file.write_text(str(process.pid))

    def send(self, number: signal.Signals) -> None:
        if self.is_started:
            os.killpg(os.getpgid(int(self.pid_file.read_text())), number)

    def kill(self) -> None:
        """Sends SIGKILL, and waits until the process has ended."""
        if not self.is_started:
            return
        with suppress(ProcessLookupError):
            process = os.pidfd_open(int(self.pid_file.read_text()))
            self.send(signal.SIGKILL)
            select.select([process], [], [])
            os.close(process)
        self.pid_file.unlink()
