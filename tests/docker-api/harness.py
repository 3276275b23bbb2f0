"""A pytest plugin that runs docker-py's integration tests on an existing cluster.

An expected failure must fail with its stated error. Otherwise, it fails the suite.
"""

from pathlib import Path

import docker
import pytest


def leave_swarm(client, force=False):
    for service in client.services():
        client.remove_service(service["ID"])
    return True


docker.APIClient.init_swarm = lambda client, *args, **kwargs: client.info()["Swarm"]["NodeID"]
docker.APIClient.leave_swarm = leave_swarm


def expected_failures():
    for paragraph in Path(__file__).with_name("expected-failures.txt").read_text().split("\n\n"):
        reason, error, *tests = paragraph.splitlines()
        for test in tests:
            yield test.strip(), (reason, error.removeprefix("Error: "))


EXPECTED = dict(expected_failures())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when == "call" and item.name in EXPECTED:
        reason, error = EXPECTED[item.name]
        if report.passed:
            report.outcome, report.longrepr = "failed", "it passes, so remove it from expected-failures.txt"
        elif error in str(call.excinfo.value):
            report.outcome, report.wasxfail = "skipped", reason
    return report
