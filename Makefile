# `make` builds the binaries into target/release. `make test` runs every test. `make demo` builds unoptimized binaries and runs
# the demo. `make bench` runs the benchmarks and prints the results. Each target installs its own dependencies.
# CARGO_TARGET_DIR is honored.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
TARGET_DIR := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
HOST := $(shell rustc -vV | sed -n 's/^host: //p')
DEBUG := $(TARGET_DIR)/$(HOST)/debug
DEMO_BINARIES := bulkhead-manager bulkhead-probe bulkhead bulkhead-worker bulkhead-proxy bulkhead-launcher
BINARIES := $(DEMO_BINARIES) bulkhead-simulated-worker bulkhead-provider bulkhead-init
# Listed explicitly: in a build with the simulator, Cargo would also enable its features for them, such as the pausable clock.
DEMO_PACKAGES := -p bulkhead-manager -p bulkhead-probe -p bulkhead-cli -p bulkhead-worker -p bulkhead-proxy -p bulkhead-launcher
PACKAGES := $(DEMO_PACKAGES) -p bulkhead-simulated-worker -p bulkhead-init

.PHONY: all setup test test-kernels test-applications test-monitoring test-dashboard test-interop test-tuf test-rotation test-groups test-upgrade golden chaos soak mutants fuzz demo compose-image compose-up compose-down compose-test package test-hosts test-os lint bench clean

# Cargo builds into a directory named after the target triple. This hard-links binaries of one profile into the usual directory.
# The arguments are the profile and the binaries.
define link
	@mkdir -p "$(TARGET_DIR)/$(1)"
	@for binary in $(2); do \
		ln -f "$(TARGET_DIR)/$(HOST)/$(1)/$$binary" "$(TARGET_DIR)/$(1)/$$binary"; \
	done
endef

# bulkhead-chaos contains the simulator, so it has its own Cargo command. See PACKAGES.
all: setup
	cargo build --release --locked $(PACKAGES) --bins
	cargo build --release --locked -p bulkhead-chaos --bins
	$(call link,release,$(BINARIES) bulkhead-chaos)

# Installs the only native dependency: libseccomp's static archive and headers.
setup:
	@bash tools/scripts/setup.sh

test: setup
	@bash tools/scripts/setup.sh networks
	@bash tools/scripts/setup.sh guest
	bash tools/scripts/test.sh

# Runs all of the launcher's integration tests in QEMU guests with Debian's 6.1 and 6.12 kernels. It needs root on amd64.
test-kernels: setup
	@bash tools/scripts/setup.sh guest
	bash tests/guest/kernel.sh 6.1
	bash tests/guest/kernel.sh 6.12

# Benchmarks a real cluster side by side with its peers. ONLY=write,kill selects parts, and QUICK=1 uses few repetitions.
# FORMAT=json prints the JSON results, which are always saved, together with their chart. DIRECTORY is a directory on the disk to
# measure. BASELINE is the JSON of an earlier run; the target fails if a result has regressed since then.
BENCH := $(TARGET_DIR)/$(HOST)/release/bulkhead-bench
bench: setup
	@bash tools/scripts/setup.sh bench
	cargo build --release --locked $(PACKAGES) -p bulkhead-bench --bins
	$(call link,release,$(BINARIES))
	etcd=$$(bash tools/scripts/etcd.sh "$(TARGET_DIR)/etcd"); status=0; \
	PATH="$$PATH:/usr/sbin$${etcd:+:$$(realpath "$$(dirname "$$etcd")")}" \
	"$(BENCH)" --bin "$(TARGET_DIR)/release" --out "$(TARGET_DIR)/bench.json" $(if $(ONLY),--only $(ONLY)) $(if $(QUICK),--quick) \
		$(if $(FORMAT),--format $(FORMAT)) $(if $(DIRECTORY),--dir "$(DIRECTORY)") $(if $(BASELINE),--baseline "$(BASELINE)") || status=$$?; \
	[ ! -f "$(TARGET_DIR)/bench.json" ] || "$(BENCH)" --chart "$(TARGET_DIR)/bench.json" >"$(TARGET_DIR)/bench.svg"; \
	exit "$$status"

# Tests root CA rotation: 100 seeds with simulated daemons, and 10 rotations under load on a real cluster, killing the leader
# during each. It takes minutes and needs root.
test-rotation: setup
	cargo build --locked --workspace --bins
	"$(DEBUG)/bulkhead-chaos" sim --seeds 100 --level wire --report chaos-report/rotations
	"$(DEBUG)/bulkhead-chaos" run chaos/scenarios/rotation-with-manager-faults.yml --report chaos-report/manager-faults
	cargo test --locked --workspace --test e2e -- --ignored --nocapture ca_rotation_stress::

# Runs the long tests of node groups: a short maximum age, a broken image, a power cut, and the Docker provider. It needs root.
test-groups: setup
	@bash tools/scripts/setup.sh networks
	cargo build --locked --workspace --bins
	cargo test --locked --workspace --test e2e -- --ignored --nocapture --test-threads 1 groups::

# Upgrades a real cluster under load from FROM to the working tree, and rolls one machine back. FROM is a Git revision, which is
# built first, or a directory of binaries. It needs root.
test-upgrade: setup
	@[ -n "$(FROM)" ] || { echo "usage: make test-upgrade FROM=REVISION" >&2; exit 2; }
	@bash tools/scripts/setup.sh networks
	cargo build --locked --workspace --bins
	from="$(FROM)"; [ -d "$$from" ] || from=$$(bash tools/scripts/build-revision.sh "$$from" "$(TARGET_DIR)/upgrade"); \
	bash tests/hosts/upgrade.sh "$$from" "$(DEBUG)"

# Records the API, the data directories and a backup of a new release. See "Releases" in CONTRIBUTING.md. It needs root.
golden: setup
	@bash tools/scripts/setup.sh networks
	cargo build --locked --workspace --bins
	UPDATE_GOLDEN=1 cargo test --locked -p bulkhead-proto --lib compatibility::
	BULKHEAD_BIN="$(DEBUG)" bash tests/hosts/golden.sh create

# Simulates Raft replicas with SEEDS seeds and whole daemons with 100. As root, it also injects all fault types into a real
# cluster for MINUTES, and tolerated faults for two. It finishes within 15 minutes. It uses the debug build, because an optimized
# build takes longer than all the rest. Reports are written to chaos-report/ and its subdirectories wire, live and tolerated.
SEEDS ?= 1000
MINUTES ?= 3
chaos: setup
	@bash tools/scripts/setup.sh networks
	cargo build --locked --workspace --bins
	"$(DEBUG)/bulkhead-chaos" sim --seeds $(SEEDS)
	"$(DEBUG)/bulkhead-chaos" sim --seeds 100 --level wire --report chaos-report/wire
	if [ "$$(id -u)" = 0 ]; then "$(DEBUG)/bulkhead-chaos" live --minutes $(MINUTES) --report chaos-report/live; \
	"$(DEBUG)/bulkhead-chaos" live --plan tolerated --minutes 2 --report chaos-report/tolerated; \
	else echo "tests on real clusters need root: sudo make chaos" >&2; fi

# Runs consecutive chaos campaigns on real clusters for HOURS, each with its own seed, and stops at the first failure.
# Reports are written to soak-report/.
HOURS ?= 1
soak: all
	@bash tools/scripts/setup.sh networks
	BULKHEAD_BIN="$(TARGET_DIR)/release" bash tools/scripts/soak.sh "$(TARGET_DIR)/release/bulkhead-chaos" $(HOURS)

# Enables one mutant (injected bug) at a time, checks that it is detected, and reports how many seeds detect it.
mutants: setup
	cargo build --locked --workspace --bins --features bulkhead-chaos/mutants
	"$(DEBUG)/bulkhead-chaos" mutants

# Runs coverage-guided fuzzing on each parser of untrusted input for EACH seconds. Findings are written to target/fuzz.
# `make test` includes a short version that uses random and corrupted input.
EACH ?= 60
fuzz: setup
	bash tools/scripts/fuzz.sh $(EACH)

# Deploys unmodified software from Debian packages on local clusters. ONLY=postgres runs only that script of
# tests/applications. It needs root.
APPLICATIONS := $(filter-out lib,$(basename $(notdir $(wildcard tests/applications/*.sh))))
test-applications: setup
	@bash tools/scripts/setup.sh applications
	cargo build --locked $(PACKAGES) --bins
	for application in $(or $(ONLY),$(APPLICATIONS)); do \
		BULKHEAD_BIN="$(DEBUG)" APPLICATION_CACHE="$(TARGET_DIR)/applications" bash "tests/applications/$$application.sh"; \
	done

# Tests the alert rules with promtool, lets Debian's Prometheus scrape real clusters, and deploys the example monitoring stack. It takes
# about 15 minutes and needs root.
test-monitoring: setup
	@bash tools/scripts/setup.sh networks
	@bash tools/scripts/setup.sh monitoring
	promtool check rules examples/prometheus/alerts.yml
	promtool test rules tests/monitoring/alerts.test.yml
	cargo build --locked $(PACKAGES) --bins
	BULKHEAD_BIN="$(DEBUG)" bash tests/monitoring/alerts.sh
	BULKHEAD_BIN="$(DEBUG)" bash tests/monitoring/stack.sh

# Drives Debian's Chromium through the dashboard of a real cluster. It takes a few minutes and needs root.
test-dashboard: setup
	@bash tools/scripts/setup.sh dashboard
	cargo build --locked $(PACKAGES) --bins
	BULKHEAD_BIN="$(DEBUG)" /usr/bin/python3 -B tests/dashboard/test_dashboard.py

# Tests images produced by other tools. Except for the signing tools, they are Debian packages, which are installed with apt when run as root.
test-interop: setup
	@missing=; for binary in umoci skopeo busybox docker-registry openssl buildah; do command -v "$$binary" >/dev/null || missing=1; done; \
	install="apt-get install -y --no-install-recommends umoci skopeo busybox-static docker-registry openssl buildah"; \
	if [ -n "$$missing" ]; then \
		if [ "$$(id -u)" = 0 ]; then $$install; else echo "run: sudo $$install" >&2; exit 1; fi; \
	fi
	@{ command -v cosign && command -v crane; } >/dev/null || { echo "install cosign 3, crane and a skopeo that can sign (not the one of Debian 12), for example with: micromamba install -c conda-forge cosign crane skopeo" >&2; exit 1; }
	cargo build --locked --workspace --bins
	cargo test --locked --workspace --test e2e -- --nocapture interop_image:: interop_registry:: stack_build::
	unshare --net sh -c 'ip link set lo up && cargo test --offline --locked --workspace --test e2e -- --nocapture --ignored interop_cosign::'

# Runs the TUF conformance suite, which must be checked out in the directory SUITE. As root, it also tests a cluster with python-tuf.
test-tuf: setup
	cargo build --locked $(PACKAGES) -p bulkhead-tuf-client --bins
	BULKHEAD_BIN="$(DEBUG)" bash tools/scripts/test-tuf.sh "$(SUITE)"

# Runs the demo on a real cluster; KEEP=1 leaves the cluster running. It builds only the binaries that the demo needs,
# without optimization.
demo:
	@bash tools/scripts/setup.sh demo
	@echo "Building the binaries. The first build takes a few minutes."
	cargo build --locked --profile demo $(DEMO_PACKAGES) $(DEMO_BINARIES:%=--bin %)
	$(call link,demo,$(DEMO_BINARIES))
	BULKHEAD_BIN="$(TARGET_DIR)/demo" KEEP=$(KEEP) bash tools/scripts/demo.sh

# Builds the image for the Compose cluster from these binaries. See chaos/compose/docker-compose.yml for usage.
compose-image: all
	BULKHEAD_BIN="$(TARGET_DIR)/release" bash chaos/compose/build.sh

# Starts the Compose cluster and selects its context. Run it again to start stopped nodes.
compose-up: all
	BULKHEAD_BIN="$(TARGET_DIR)/release" bash chaos/compose/cluster.sh up

# Removes the Compose cluster with its data and its context.
compose-down:
	BULKHEAD_BIN="$(TARGET_DIR)/release" bash chaos/compose/cluster.sh down

# Tests the Compose cluster from `up` to `down`, and follows the chaos tutorial on it. It needs Docker, Compose and root.
compose-test: all
	@bash tools/scripts/setup.sh networks
	@bash tools/scripts/setup.sh voting
	BULKHEAD_BIN="$(TARGET_DIR)/release" bash chaos/compose/test.sh

# Builds the Debian package, the tarball and SHA256SUMS in target/package.
package: all
	@bash tools/scripts/setup.sh package
	bash tools/packaging/build.sh "$(TARGET_DIR)/release" "$(TARGET_DIR)/package"

# Checks the package with lintian, then installs it on three emulated Debian 12 guests and follows the tutorial. It needs root.
# PHASES="boot install form" runs only those phases and leaves the guests running; PHASES=stop stops them.
test-hosts: package
	@bash tools/scripts/setup.sh hosts
	lintian --fail-on error,warning "$(TARGET_DIR)"/package/*.deb
	bash tests/guest/hosts.sh "$(TARGET_DIR)/package" $(PHASES)
	$(if $(PHASES),,$(MAKE) test-os)

# Builds the OS image, and boots it in QEMU: with Secure Boot, with the sandbox's attack tests, with DHCP and a NoCloud drive, and as
# the machines of node groups. `make test-hosts` includes it. It needs root.
test-os: all
	@bash tools/scripts/setup.sh hosts
	BULKHEAD_BIN="$(TARGET_DIR)/release" bash tests/guest/os.sh

# Checks the formatting, the dependencies (see deny.toml), clippy's lints and the API documentation. Any warning from clippy or
# rustdoc is an error.
lint: setup
	@bash tools/scripts/setup.sh lint
	cargo fmt --all --check
	bash tools/scripts/cargo-deny.sh "$(TARGET_DIR)/cargo-deny" --locked check bans licenses sources
	cargo clippy --locked --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps --workspace

clean:
	cargo clean
