#!/usr/bin/env bash
# build-revision.sh REVISION DIRECTORY: builds the debug binaries of a Git revision under DIRECTORY, and prints their directory.
set -euo pipefail

commit=$(git rev-parse --verify --quiet "$1^{commit}") || { echo "'$1' is not a Git revision" >&2; exit 2; }
mkdir -p "$2/$commit"
git archive "$commit" | tar -x -C "$2/$commit"
cd "$2/$commit"
CARGO_TARGET_DIR=target cargo build --locked --workspace --bins >&2
echo "$PWD/target/$(rustc -vV | sed -n 's/^host: //p')/debug"
