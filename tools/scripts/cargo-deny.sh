#!/usr/bin/env bash
# Runs cargo-deny, and installs it first if necessary.
# Usage: tools/scripts/cargo-deny.sh INSTALL-DIRECTORY [ARGUMENT...]
#
# The script prefers a cargo-deny on the PATH, then conda-forge's prebuilt package if micromamba is available. Otherwise it
# compiles cargo-deny. It installs only below INSTALL-DIRECTORY.
set -euo pipefail

VERSION=0.19.0

prefix=$(realpath -m "$1")/$VERSION
shift

if command -v cargo-deny >/dev/null; then
    exec cargo-deny "$@"
fi

if [ ! -x "$prefix/bin/cargo-deny" ] && command -v micromamba >/dev/null; then
    echo "Installing cargo-deny $VERSION from conda-forge." >&2
    rm -rf "$prefix" # micromamba rejects a directory that an interrupted installation left behind
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "cargo-deny=$VERSION" >&2 ||
        rm -rf "$prefix"
fi

if [ ! -x "$prefix/bin/cargo-deny" ]; then
    echo "Compiling cargo-deny $VERSION. This takes a few minutes." >&2
    # A debug build compiles much sooner, and is fast enough for these checks.
    CARGO_PROFILE_DEV_DEBUG=false cargo install --locked --debug --root "$prefix" --version "$VERSION" cargo-deny
fi

exec "$prefix/bin/cargo-deny" "$@"
