#!/usr/bin/env python3
"""Compares the reports of collect.sh with each other and with the table in docs/reference/sandbox.md.

Usage: compare.py DIRECTORY

A row explains a difference only if it has the exact key and the task's exact value.
"""

import re
import sys
from collections import namedtuple
from pathlib import Path, PurePosixPath

TABLE = Path(__file__).resolve().parents[2] / "docs/reference/sandbox.md"
ABSENT = "absent"
# The variant `options` sets these keys, so the rows that they lift do not apply to it.
KEYS_OF_OPTIONS = {"`read_only: false`", "`cap_add: [NET_RAW]`"}

Row = namedtuple("Row", "keys values kernel lifted_by")


def read_table():
    """Returns the rows. `call:` in a cell is a prefix for the names after it."""
    rows = []
    for line in TABLE.read_text().splitlines():
        if line.startswith("| `"):
            names, values, _reason, lifted_by = (cell.strip() for cell in line.split("|")[1:-1])
            keys, prefix = [], ""
            for name in re.findall("`(.+?)`", names):
                if name.endswith(":"):
                    prefix = name
                else:
                    keys.append(prefix + name)
            rows.append(Row(keys, re.findall("`(.+?)`", values), values.partition(" on Linux ")[2], lifted_by))
    return rows


def read_report(path):
    pairs = (line.partition(" =") for line in path.read_text().splitlines())
    report = {key: value.strip() for key, _, value in pairs}
    if report.get("probe") != "complete":
        sys.exit(f"{path} is incomplete")
    return report


def differences(docker, task):
    """Returns the keys whose values differ. A directory that differs stands for its content."""
    keys = {key for key in docker | task if docker.get(key) != task.get(key)}
    return sorted(key for key in keys if not (key.startswith("/") and keys & set(map(str, PurePosixPath(key).parents))))


def main(directory):
    rows, problems, observed, explained = read_table(), {}, {}, set()
    for path in sorted((directory / "docker").iterdir()):
        docker, task = read_report(path), read_report(directory / "bulkhead" / path.name)
        for key in docker | task:
            observed.setdefault(key, set()).add(task.get(key, ABSENT))
        applicable = [row for row in rows if path.name != "options" or row.lifted_by not in KEYS_OF_OPTIONS]
        for key in differences(docker, task):
            value = task.get(key, ABSENT)
            if any(key in row.keys and value in row.values for row in applicable):
                explained.add(key)
            else:
                problems.setdefault(f"{key}: '{docker.get(key, ABSENT)}' under Docker, '{value}' in a task", []).append(path.name)
    # Docker's side of a row depends on its version, and a kernel need not have each file. The task's side must be true.
    for keys, values, kernel, _ in rows:
        for key in keys:
            if kernel in ("", directory.name) and key in observed and observed[key].isdisjoint(values):
                problems[f"{key}: the table says {values}, but tasks have {sorted(observed[key])}"] = ["all"]
    for problem, variants in problems.items():
        print(f"{problem} ({', '.join(variants)})")
    print(f"{len(observed)} observations, {len(explained)} documented differences, {len(problems)} problems")
    return 1 if problems or not observed else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
