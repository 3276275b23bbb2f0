#!/usr/bin/env bash
# Builds the image voting:1 and loads it into the cluster of the current context. It needs no registry: the image has the scripts
# in app/, and this machine's BusyBox and Redis. On Debian, install them with: apt-get install -y busybox-static redis-tools
set -euo pipefail
cd "$(dirname "$0")"

for tool in busybox redis-cli redis-check-rdb docker bulkhead; do
    command -v $tool >/dev/null || { echo "$tool not found; see the top of $0" >&2 && exit 1; }
done
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
umask 022

mkdir -p "$root"/{bin,data}
cp -r app "$root/"
cp "$(command -v busybox)" "$(command -v redis-cli)" "$root/bin/"
# Redis is one binary whose name selects its function. The package redis-server would also start a server on this machine.
cp "$(command -v redis-check-rdb)" "$root/bin/redis-server"
for applet in sh awk grep httpd nc nslookup sleep timeout; do ln -s busybox "$root/bin/$applet"; done
for binary in busybox redis-cli redis-server; do ldd "$root/bin/$binary" 2>/dev/null || true; done |
    grep -o '/[^ ]*' | sort -u | xargs cp -L --parents -t "$root"
chmod -R a+rX "$root"

tar -C "$root" --owner 0 --group 0 -c . | docker import --change 'ENV PATH=/bin' - voting:1 >/dev/null
docker save -o "$work/image.tar" voting:1
docker rmi voting:1 >/dev/null
bulkhead image load "$work/image.tar" -t voting:1
