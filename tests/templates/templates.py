"""Checks the Compose files of two self-hosting platforms with Docker Compose and with Bulkhead.

Usage: templates.py DOKPLOY_CHECKOUT COOLIFY_CHECKOUT CACHE_DIRECTORY

Of the files that Compose accepts, 98% must be accepted, or need only a grant or something that least privilege forbids.
Any other reason is a gap, even if the file also needs a privilege. templates.sh starts the cluster.
Without CAP_SYS_RESOURCE, as in a container, a file whose `ulimits` exceed those of this host cannot be judged, and does not count.
"""

import hashlib
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from platforms import prepare_coolify, prepare_dokploy

REQUIRED_SHARE = 0.98
EXIT_UNSCHEDULABLE = 7
EXIT_CHANGES = 11
CAP_SYS_RESOURCE = 24
GRANTS = re.compile(r"^\S+: .* is not granted$", re.MULTILINE)
# The kinds of findings that least privilege forbids.
FORBIDDEN = {"privileged", "capability", "unconfined", "host-namespace", "docker-socket"}
COMPOSE = shlex.split(os.environ.get("COMPOSE", "docker compose"))


def run(command, directory):
    """Runs a command without the variables of this shell, which a template could read."""
    variables = {name: value for name, value in os.environ.items() if name in ("PATH", "HOME", "XDG_CONFIG_HOME")}
    return subprocess.run(command, cwd=directory, env=variables, capture_output=True, text=True, timeout=120)


def is_accepted_by_compose(project, cache):
    files = sorted((path.name, path.read_bytes()) for path in project.iterdir() if path.is_file())
    verdict = cache / hashlib.sha256(repr(files).encode()).hexdigest()
    if not verdict.exists():
        verdict.write_text(str(run([*COMPOSE, "config", "--quiet"], project).returncode))
    return verdict.read_text() == "0"


def can_raise_ulimits():
    capabilities = re.search(r"^CapEff:\s*(\w+)", Path("/proc/self/status").read_text(), re.MULTILINE)
    return bool(int(capabilities[1], 16) >> CAP_SYS_RESOURCE & 1)


def classify(project):
    """Returns the class of a project, and the reasons why it is not accepted."""
    (project.parent / "files").mkdir(exist_ok=True)
    plan = run(["bulkhead", "stack", "plan", "--allow-path", "../files", "app"], project)
    if plan.returncode == EXIT_CHANGES:
        return "accepted", []
    obstacles = set(re.findall(r"^ +1 node: (\w+)", plan.stdout, re.MULTILINE))
    if plan.returncode == EXIT_UNSCHEDULABLE and obstacles == {"ulimit"} and not can_raise_ulimits():
        return "not judged", ["its ulimits exceed those of this host"]
    config = json.loads(run(["bulkhead", "stack", "config", "--allow-path", "../files"], project).stdout)
    forbidden = [finding["kind"] for finding in config["denied"] if finding["kind"] in FORBIDDEN]
    grants = GRANTS.findall(plan.stderr)
    problems = re.search(r"the stack has (\d+) problem", plan.stderr)
    if problems and int(problems[1]) == len(forbidden) + len(grants):
        return ("forbidden", sorted(set(forbidden))) if forbidden else ("needs a grant", grants)
    warnings = tuple(finding["what"] for finding in config["warned"])
    return "gap", [line for line in plan.stderr.splitlines() if not line.startswith(" ") and not line.endswith(warnings)]


def main():
    dokploy, coolify, cache = map(Path, sys.argv[1:])
    cache /= subprocess.check_output([*COMPOSE, "version", "--short"], text=True).strip()
    cache.mkdir(parents=True, exist_ok=True)
    # Dokploy creates this network when it is installed.
    subprocess.run(["bulkhead", "network", "create", "dokploy-network"], check=True)
    counts = Counter()
    for checkout, pattern, prepare in [
        (dokploy, "blueprints/*/docker-compose.yml", prepare_dokploy),
        (coolify, "templates/compose/*.y*ml", prepare_coolify),
    ]:
        for source in sorted(checkout.glob(pattern)) or sys.exit(f"{checkout} has no {pattern}"):
            with tempfile.TemporaryDirectory() as directory:
                project = Path(directory).resolve() / "code"
                prepare(source, project.parent)
                verdict, reasons = classify(project) if is_accepted_by_compose(project, cache) else ("invalid", [])
            counts[verdict] += 1
            print(f"{verdict}: {source.relative_to(checkout)}", *reasons, sep="\n    ", flush=True)
    valid = counts.total() - counts["invalid"] - counts["not judged"]
    print(f"{dict(counts)}\n{valid - counts['gap']} of the {valid} files that Compose accepts have no gap")
    sys.exit(valid <= counts["invalid"] or valid - counts["gap"] < REQUIRED_SHARE * valid)


if __name__ == "__main__":
    main()
