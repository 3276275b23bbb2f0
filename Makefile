# `make` builds the binaries into target/release. `make demo` builds unoptimized binaries and runs the demo. `make test` runs the
# tests for every change, `make test-full` all suites, and `make bench` the benchmarks. Each target installs its own dependencies.
# CARGO_TARGET_DIR is honored.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
TARGET_DIR := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
HOST := $(shell rustc -vV | sed -n 's/^host: //p')
CARGO_QUIET := bash tools/scripts/cargo-quiet.sh
DEMO_BINARIES := bulkhead-manager bulkhead-probe bulkhead bulkhead-worker bulkhead-proxy bulkhead-launcher
PACKAGED_BINARIES := $(DEMO_BINARIES) bulkhead-provider bulkhead-init bulkhead-chaos
BINARIES := $(PACKAGED_BINARIES) bulkhead-simulated-worker
# Listed explicitly: in a build with the simulator, Cargo would also enable its features for them, such as the pausable clock.
DEMO_PACKAGES := -p bulkhead-manager -p bulkhead-probe -p bulkhead-cli -p bulkhead-worker -p bulkhead-proxy -p bulkhead-launcher \
	-p bulkhead-chaos
PACKAGES := $(DEMO_PACKAGES) -p bulkhead-simulated-worker -p bulkhead-providers -p bulkhead-init

.PHONY: all setup test test-full bench golden demo package package-native package-arm64 package-macos release lint clean

# Cargo builds into a directory named after the target triple. This hard-links binaries of one profile into the usual directory.
# The arguments are the profile and the binaries.
define link
	@mkdir -p "$(TARGET_DIR)/$(1)"
	@for binary in $(2); do \
		ln -f "$(TARGET_DIR)/$(HOST)/$(1)/$$binary" "$(TARGET_DIR)/$(1)/$$binary"; \
	done
endef

all: setup
	cargo build --release --locked $(PACKAGES) --bins
	$(call link,release,$(BINARIES))

# Installs the only native dependency: libseccomp's static archive and headers.
setup:
	@bash tools/scripts/setup.sh

test: setup
	@bash tools/scripts/setup.sh networks
	@bash tools/scripts/setup.sh guest
	@bash tools/scripts/test.sh

# Runs every suite, which takes hours and needs root. ONLY=rotation,upgrade selects suites. CONTRIBUTING.md lists them.
test-full: setup
	@bash tools/scripts/test-full.sh

# Benchmarks a real cluster side by side with its peers. ONLY=write,kill selects parts, and QUICK=1 uses few repetitions.
# FORMAT=json prints the JSON results, which are always saved, together with their chart. DIRECTORY is a directory on the disk to
# measure. COMPOSE is the command of Compose v2, if that is not `docker compose`.
# BASELINE is a Git revision or a directory of binaries. The runs then alternate with that build, and a regression fails the target.
BENCH := $(TARGET_DIR)/$(HOST)/release/bulkhead-bench
BENCH_FLAGS = $(if $(ONLY),--only $(ONLY)) $(if $(QUICK),--quick) $(if $(FORMAT),--format $(FORMAT)) $(if $(DIRECTORY),--dir "$(DIRECTORY)")
bench: setup
	@bash tools/scripts/setup.sh bench
	cargo build --release --locked $(PACKAGES) -p bulkhead-bench --bins
	$(call link,release,$(BINARIES))
ifdef BASELINE
	baseline="$(BASELINE)"; \
	[ -d "$$baseline" ] || baseline=$$(bash tools/scripts/build-revision.sh release "$$baseline" "$(TARGET_DIR)/baseline" $(PACKAGES) -p bulkhead-bench); \
	PATH="$$PATH:/usr/sbin" "$(BENCH)" $(BENCH_FLAGS) --baseline "$$baseline"
else
	etcd=$$(bash tools/scripts/etcd.sh "$(TARGET_DIR)/etcd"); status=0; \
	PATH="$$PATH:/usr/sbin$${etcd:+:$$(realpath "$$(dirname "$$etcd")")}" \
	"$(BENCH)" $(BENCH_FLAGS) --out "$(TARGET_DIR)/bench.json" || status=$$?; \
	[ ! -f "$(TARGET_DIR)/bench.json" ] || "$(BENCH)" --chart "$(TARGET_DIR)/bench.json" >"$(TARGET_DIR)/bench.svg"; \
	exit "$$status"
endif

# Records the API, the commands, the data directories and a backup of a new release. See "Releases" in CONTRIBUTING.md. It needs root.
golden: setup
	@bash tools/scripts/setup.sh networks
	cargo build --locked --workspace --bins --test e2e
	UPDATE_GOLDEN=1 cargo test --locked -p bulkhead-proto --lib compatibility::
	UPDATE_GOLDEN=1 cargo test --locked -p bulkhead-cli --lib every_released_command
	CI=true cargo test --locked --workspace --test e2e -- --ignored hosts::golden::record_release

# Runs the demo on a real cluster; KEEP=1 leaves the cluster running. It builds only the binaries that the demo needs,
# without optimization. The demo mostly waits, so bulkhead-chaos is compiled meanwhile, at the lowest priority.
# A background job ignores Ctrl-C, so a trap ends it.
demo:
	@bash tools/scripts/setup.sh demo
	@echo "Building the binaries. The first build takes a few minutes."
	@$(CARGO_QUIET) build --locked --profile demo $(DEMO_PACKAGES) $(DEMO_BINARIES:%=--bin %)
	$(call link,demo,$(DEMO_BINARIES))
	@nice -n 19 cargo build --quiet --locked --profile demo $(DEMO_PACKAGES) --bin bulkhead-chaos & build=$$!; status=0; \
	trap 'kill "$$build" 2>/dev/null || true' INT TERM; \
	BULKHEAD_BIN="$(TARGET_DIR)/demo" KEEP=$(KEEP) bash tools/scripts/demo.sh || status=$$?; \
	wait "$$build"; exit "$$status"
	$(call link,demo,bulkhead-chaos)

# Builds Debian packages and tarballs for this host and for arm64 in target/package, with SHA256SUMS. `package-macos` adds the CLI
# for macOS. PROFILE is Cargo's profile for the other platforms. This host's CLI writes the man pages for all of them.
PROFILE := release
HOST_CLI := $(TARGET_DIR)/release/bulkhead
ARM64 := aarch64-unknown-linux-gnu
MACOS := aarch64-apple-darwin
define pack
	@bash tools/scripts/setup.sh package
	HOST_CLI="$(HOST_CLI)" bash tools/packaging/build.sh "$(TARGET_DIR)/$(1)" "$(TARGET_DIR)/package"
endef

package: package-native $(if $(filter $(ARM64),$(HOST)),,package-arm64)

package-native: all
	$(call pack,release)

package-arm64: all
	bash tools/scripts/cross-build.sh $(ARM64) --profile $(PROFILE) --locked $(PACKAGES) $(PACKAGED_BINARIES:%=--bin %)
	$(call pack,$(ARM64)/$(PROFILE))

package-macos: all
	bash tools/scripts/cross-build.sh $(MACOS) --profile $(PROFILE) --locked -p bulkhead-cli
	$(call pack,$(MACOS)/$(PROFILE))

# Builds all files of a release in target/package, except for the signature. See "Releases" in CONTRIBUTING.md.
release:
	rm -rf "$(TARGET_DIR)/package"
	$(MAKE) package package-macos
	$(foreach target,$(sort $(HOST) $(ARM64)),bash tools/packaging/sbom.sh $(target) $(PACKAGES) >"$(TARGET_DIR)/package/$(target).cdx.json";)
	bash tools/packaging/sbom.sh $(MACOS) -p bulkhead-cli >"$(TARGET_DIR)/package/$(MACOS).cdx.json"
	cd "$(TARGET_DIR)/package" && sha256sum *.cdx.json >>SHA256SUMS

# Checks the formatting, the dependencies (see deny.toml), clippy's lints and the API documentation. Any warning from clippy or
# rustdoc is an error.
lint: setup
	@bash tools/scripts/setup.sh lint
	cargo fmt --all --check
	bash tools/scripts/cargo-deny.sh "$(TARGET_DIR)/cargo-deny" --locked check bans licenses sources
	$(CARGO_QUIET) clippy --locked --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" $(CARGO_QUIET) doc --locked --no-deps --workspace

clean:
	cargo clean
