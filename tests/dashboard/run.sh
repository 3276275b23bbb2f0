#!/usr/bin/env bash
# Runs tests of this directory in a network namespace, so that the browsers reach only loopback, and all ports are free.
# Usage: [DASHBOARD_BROWSER=firefox] tests/dashboard/run.sh MODULE... [-k PATTERN]
# shellcheck source=tests/isolated.sh
. "$(dirname "$0")/../isolated.sh"
mkdir -p /run/sshd
PYTHONPATH=$(dirname "$0") /usr/bin/python3 -B -m unittest --verbose "$@"
