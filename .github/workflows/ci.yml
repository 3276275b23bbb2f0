# Runs the same commands as .ci/run, in two parallel jobs. Each week, it also checks the advisories and runs the long suites.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"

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
      - if: always() && matrix.target == 'test'
        uses: actions/upload-artifact@v4
        with:
          name: test-results
          path: target/test-results

  # The advisory database needs the Internet, which `make lint` does not.
  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: bash tools/scripts/cargo-deny.sh target/cargo-deny --locked check advisories

  # The suites that need neither Docker, nor tools from outside Debian, nor the optimized build.
  full:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: rust:1.95-bookworm
      options: --privileged
      volumes:
        - /tmp
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0 # the upgrade builds the last release
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make test-full ONLY=upgrade,rotation,commands,chaos,monitoring,dashboard,kernels,nfs,mutants,fuzz
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: test-full
          path: target/test-full
