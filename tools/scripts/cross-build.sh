#!/usr/bin/env bash
# Runs `cargo build` for another platform, and first installs what that needs. Downloads stay in target/cross.
# Usage: tools/scripts/cross-build.sh aarch64-unknown-linux-gnu|aarch64-apple-darwin CARGO-ARGUMENT...
set -euo pipefail

# The linker of Zig 0.14 crashes on the objects of AWS-LC.
ZIG_VERSION=0.17.1
ZIGBUILD_VERSION=0.24.1

fail() { printf 'cross-build: %s\n' "$1" >&2; exit 1; }

scripts=$(cd "$(dirname "$0")" && pwd)
cache=$(realpath -m "${CARGO_TARGET_DIR:-$scripts/../../target}/cross")
triple=$1

[ -d "$(rustc --print target-libdir --target "$triple")" ] || rustup target add "$triple" ||
    fail "the Rust toolchain lacks the standard library for $triple; put one that has it on the PATH"

case $triple in
aarch64-unknown-linux-gnu)
    bash "$scripts/setup.sh" cross-arm64
    export LIBSECCOMP_LIB_PATH=$cache/libseccomp/usr/lib/aarch64-linux-gnu
    if [ ! -e "$LIBSECCOMP_LIB_PATH/libseccomp.a" ]; then
        config=$(bash "$scripts/apt-arm64.sh" "$cache/apt")
        (cd "$cache" && APT_CONFIG=$config apt-get -qq download libseccomp-dev && dpkg-deb -x ./*.deb libseccomp && rm ./*.deb)
    fi
    exec cargo build --target "$@"
    ;;
aarch64-apple-darwin)
    # Zig has a C compiler, a linker and the system library's symbols for macOS, so the build needs no SDK from Apple.
    bash "$scripts/setup.sh" cross-macos
    tools=$cache/zig-$ZIG_VERSION-$ZIGBUILD_VERSION
    if [ ! -x "$tools/bin/cargo-zigbuild" ]; then
        python3 -m venv "$tools"
        "$tools/bin/pip" install --quiet --only-binary :all: "ziglang==$ZIG_VERSION" "cargo-zigbuild==$ZIGBUILD_VERSION"
    fi
    PATH=$tools/bin:$PATH exec cargo-zigbuild zigbuild --target "$@"
    ;;
*) fail "$triple is not a supported target" ;;
esac
