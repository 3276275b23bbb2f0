# `make` builds the programs into target/release; `make test` runs every test; `make demo` builds them for trying and shows the
# tour; `make bench` measures and prints the table of speed. All do their own set-up.
# CARGO_TARGET_DIR is honoured.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
TARGET_DIR := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
HOST := $(shell rustc -vV | sed -n 's/^host: //p')
DEBUG := $(TARGET_DIR)/$(HOST)/debug
PROGRAMS := bulkhead-manager bulkhead-probe bulkhead bulkhead-worker bulkhead-proxy bulkhead-launcher
# Named one by one: built together with the simulator, they would have its features too, like a clock that can be paused.
PACKAGES := -p bulkhead-manager -p bulkhead-probe -p bulkhead-cli -p bulkhead-worker -p bulkhead-launcher

.PHONY: all setup test test-kernels test-interop test-rotation chaos soak mutants fuzz demo compose-image compose-test package test-hosts lint bench bench-log clean

# Builds are in a directory named after the machine's kind; this puts the programs of one where people look for them.
define link
	@mkdir -p "$(TARGET_DIR)/$(1)"
	@for program in $(PROGRAMS); do \
		ln -f "$(TARGET_DIR)/$(HOST)/$(1)/$$program" "$(TARGET_DIR)/$(1)/$$program"; \
	done
endef

all: setup
	cargo build --release --locked $(PACKAGES) --bins
	$(call link,release)

# The one native package: libseccomp's static archive and headers.
setup:
	@bash scripts/setup.sh

test: setup
	@bash scripts/setup.sh networks
	@bash scripts/setup.sh guest
	bash scripts/test.sh

# Runs all of the launcher's integration tests in QEMU guests with Debian's 6.1 and 6.12 kernels. It needs root on amd64.
test-kernels: setup
	@bash scripts/setup.sh guest
	bash tests/guest/kernel.sh 6.1
	bash tests/guest/kernel.sh 6.12

# The speed of a real cluster, beside Debian's etcd. ONLY=write,kill measures some parts, QUICK=1 does it with few
# repetitions, FORMAT=json prints JSON, which is kept in any case; FOLDER is on the disk to measure.
bench: all
	cargo build --release --locked -p bulkhead-bench
	etcd=$$(bash scripts/etcd.sh "$(TARGET_DIR)/etcd"); \
	"$(TARGET_DIR)/$(HOST)/release/bulkhead-bench" --bin "$(TARGET_DIR)/release" --out "$(TARGET_DIR)/bench.json" \
		$${etcd:+--etcd "$$etcd"} $(if $(ONLY),--only $(ONLY)) $(if $(QUICK),--quick) \
		$(if $(FORMAT),--format $(FORMAT)) $(if $(FOLDER),--dir "$(FOLDER)")

# Rotations of the root: a hundred seeds of whole programs in simulation, and ten under load on real ones, each under a leader that is
# killed. Minutes, and root.
test-rotation: setup
	cargo build --locked --workspace --bins
	"$(DEBUG)/bulkhead-chaos" sim --seeds 100 --level wire --report chaos-report/rotations
	"$(DEBUG)/bulkhead-chaos" run chaos/scenarios/rotations-while-managers-are-away.yml --report chaos-report/away
	cargo test --locked --workspace --test e2e -- --ignored --nocapture rotations::

# Simulated replicas on SEEDS seeds and whole programs on a hundred, and MINUTES of everything on real programs where root runs
# it: within a quarter of an hour. It is the build of the tests: an optimising one takes longer than all the rest. Reports are in
# chaos-report/ and the directories wire and live in it.
SEEDS ?= 1000
MINUTES ?= 3
chaos: setup
	@bash scripts/setup.sh networks
	cargo build --locked --workspace --bins
	"$(DEBUG)/bulkhead-chaos" sim --seeds $(SEEDS)
	"$(DEBUG)/bulkhead-chaos" sim --seeds 100 --level wire --report chaos-report/wire
	if [ "$$(id -u)" = 0 ]; then "$(DEBUG)/bulkhead-chaos" live --minutes $(MINUTES) --report chaos-report/live; \
	else echo "clusters of real programs need root: sudo make chaos" >&2; fi

# Breaks clusters of real programs for HOURS, one campaign after the other, each on a seed of its own; reports are in
# soak-report/. The first one that finds something ends it.
HOURS ?= 1
soak: all
	@bash scripts/setup.sh networks
	cargo build --release --locked -p bulkhead-chaos
	BULKHEAD_BIN="$(TARGET_DIR)/release" bash scripts/soak.sh "$(TARGET_DIR)/$(HOST)/release/bulkhead-chaos" $(HOURS)

# Bugs that are switched on, one at a time: each has to be found, and by how many seeds.
mutants: setup
	cargo build --locked --workspace --bins --features bulkhead-chaos/mutants
	"$(DEBUG)/bulkhead-chaos" mutants

# Each parser of bytes from outside for EACH seconds, driven by coverage; findings are in target/fuzz. A short form, with random and
# damaged bytes, is part of `make test`.
EACH ?= 60
fuzz: setup
	bash scripts/fuzz.sh $(EACH)

# Images of other tools; they come from Debian, through apt when root.
test-interop: setup
	@missing=; for program in umoci skopeo busybox docker-registry openssl; do command -v "$$program" >/dev/null || missing=1; done; \
	install="apt-get install -y --no-install-recommends umoci skopeo busybox-static docker-registry openssl"; \
	if [ -n "$$missing" ]; then \
		if [ "$$(id -u)" = 0 ]; then $$install; else echo "run: sudo $$install" >&2; exit 1; fi; \
	fi
	cargo build --locked --workspace --bins
	cargo test --locked --workspace --test e2e -- --nocapture foreign_image:: foreign_registry::

# The log store against a plain preallocated file, in the directory FOLDER (default: the temporary one).
bench-log:
	cargo run --release --locked -p bulkhead-raft --example log_bench -- $(FOLDER)

# The tour against real programs; KEEP=1 leaves the cluster up. They are not optimised: a newcomer sees a cluster sooner, and the
# tour is no slower to look at.
demo:
	@bash scripts/setup.sh demo
	@echo "Building the programs, which takes some minutes at the first time."
	cargo build --locked $(PACKAGES) --bins
	$(call link,debug)
	BULKHEAD_BIN="$(TARGET_DIR)/debug" KEEP=$(KEEP) bash scripts/demo.sh

# The image of the compose cluster, of these programs: chaos/compose/docker-compose.yml tells how to use it.
compose-image: all
	BULKHEAD_BIN="$(TARGET_DIR)/release" bash chaos/compose/build.sh

# The compose cluster, from `up` to `down -v`; needs docker, docker-compose and root.
compose-test: all
	BULKHEAD_BIN="$(TARGET_DIR)/release" bash chaos/compose/test.sh

# Builds the Debian package, the tarball and SHA256SUMS in target/package.
package: all
	@bash scripts/setup.sh package
	bash packaging/build.sh "$(TARGET_DIR)/release" "$(TARGET_DIR)/package"

# Checks the package with lintian, then installs it on three emulated Debian 12 guests and follows the tutorial. It needs root.
# PHASES="boot install form" runs only those phases and leaves the guests running; PHASES=stop stops them.
test-hosts: package
	@bash scripts/setup.sh hosts
	lintian --fail-on error,warning "$(TARGET_DIR)"/package/*.deb
	bash tests/guest/hosts.sh "$(TARGET_DIR)/package" $(PHASES)

lint: setup
	cargo fmt --all --check
	cargo clippy --locked --workspace --all-targets

clean:
	cargo clean
