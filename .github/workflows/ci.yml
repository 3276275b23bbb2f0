# Runs the same commands as .ci/run, in two parallel jobs.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target: [test, lint]
    # The Makefile installs Debian packages. The tests create namespaces, mounts and cgroups, so they need a privileged container.
    container:
      image: rust:1.95-bookworm
      options: --privileged
      volumes:
        # The tests mount overlayfs below /tmp, which therefore cannot be on the container's own overlayfs.
        - /tmp
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make ${{ matrix.target }}
