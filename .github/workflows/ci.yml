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

# A push must not wait for the weekly run, which has the same ref.
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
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
    # Its PID 1 would be `tail`, which reaps no orphans, and the root of its own cgroup namespace would pass on no controllers.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        # The tests mount overlayfs below /tmp, which therefore cannot be on the container's own overlayfs.
        - /tmp
        # The container's own /dev lacks the loop devices that are created after its start.
        - /dev:/dev
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Ubuntu restricts the user namespaces that the tests of rootless workers need.
      - run: echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
      - run: make ${{ matrix.target }}
      - if: always() && matrix.target == 'test'
        uses: actions/upload-artifact@v7
        with:
          name: test-results
          path: target/test-results

  # The advisory database needs the Internet, which `make lint` does not.
  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: bash tools/scripts/cargo-deny.sh target/cargo-deny --locked check advisories

  # The suites that need neither Docker, nor conda-forge, nor the optimized build.
  full:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /tmp
        - /dev:/dev
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # the upgrade builds the last release
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: cargo install --locked geckodriver@0.37.1
      - run: make test-full ONLY=upgrade,rotation,commands,chaos,monitoring,dashboard,kernels,nfs,mutants,fuzz
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: test-full
          path: target/test-full
