#!/usr/bin/env bash
# build-revision.sh binaries|package|release REVISION DIRECTORY: builds a Git revision under DIRECTORY, and prints the directory of its debug
# binaries, or the path of its Debian package. `release` builds optimized binaries, of the packages that further flags for Cargo select.
set -euo pipefail

commit=$(git rev-parse --verify --quiet "$2^{commit}") || { echo "'$2' is not a Git revision" >&2; exit 2; }
# The package's scripts would ask Git for these, but the extracted tree has no history.
MAINTAINER=$(git log -1 --format='%an <%ae>' "$commit")
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct "$commit")
export MAINTAINER SOURCE_DATE_EPOCH
mkdir -p "$3/$commit"
git archive "$commit" | tar -x -C "$3/$commit"
cd "$3/$commit"
export CARGO_TARGET_DIR=target
case $1 in
binaries)
    cargo build --locked --workspace --bins >&2
    echo "$PWD/target/$(rustc -vV | sed -n 's/^host: //p')/debug"
    ;;
release)
    cargo build --release --locked "${@:4}" --bins >&2
    echo "$PWD/target/$(rustc -vV | sed -n 's/^host: //p')/release"
    ;;
package)
    # Release 0.1 has only the target `package`. The variables of a calling `make` must not apply.
    MAKEFLAGS='' make "$(grep -om 1 '^package-native' Makefile || echo package)" >&2
    realpath -e target/package/bulkhead_*_"$(dpkg --print-architecture)".deb
    ;;
*) echo "expected 'binaries', 'release' or 'package', not '$1'" >&2 && exit 2 ;;
esac
