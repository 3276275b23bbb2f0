#!/usr/bin/env bash
# Prints the path of an etcd binary for `make bench` to compare against: the one in PATH, or else Debian's package, unpacked
# into the directory $1. The package is not installed, because that would also start etcd as a service. Without etcd, the
# benchmark continues and notes the missing results in its table.
set -u

directory=$1
command -v etcd && exit 0
binary=$directory/usr/bin/etcd
[ -x "$binary" ] && { echo "$binary"; exit 0; }

fetch() (
    set -e
    mkdir -p "$directory"
    cd "$directory"
    apt-get download -qq etcd-server
    dpkg-deb -x etcd-server_*.deb .
)
if command -v apt-get >/dev/null; then
    # Update the package index only if the download fails. Updating needs root.
    fetch >/dev/null 2>&1 || { [ "$(id -u)" = 0 ] && apt-get update -qq && fetch; } >/dev/null 2>&1
fi
if [ -x "$binary" ]; then
    echo "$binary"
else
    echo "bench: etcd not found; run as root: apt-get update && apt-get install -y etcd-server" >&2
fi
