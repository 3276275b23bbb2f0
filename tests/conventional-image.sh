#!/usr/bin/env bash
# Writes a conventional image to the file $1, in `docker save` format. It contains Debian's busybox and an entrypoint that, like
# those of database images, starts as root, chowns the data directory and switches to its owner. busybox must be statically linked.
set -euo pipefail
file=$1
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
busybox=$(command -v busybox)
mkdir -p "$work"/{root/{bin,data,etc},image}
cp "$busybox" "$work/root/bin/busybox"
for name in sh chown httpd id setpriv; do ln -s busybox "$work/root/bin/$name"; done
printf 'root:x:0:0::/:/bin/sh\nshop:x:1000:1000::/data:/bin/sh\n' >"$work/root/etc/passwd"
cat >"$work/root/start.sh" <<'END'
#!/bin/sh
if [ "$(id -u)" = 0 ]; then
    [ -e /data/index.html ] || echo "a new shop" >/data/index.html
    chown -R shop /data
    exec busybox su shop -s /bin/sh -c 'exec /start.sh "$@"' -- start "$@"
fi
exec "$@"
END
chmod 755 "$work/root/start.sh"
tar -C "$work/root" --owner 0 --group 0 --numeric-owner -cf "$work/image/layer.tar" .
layer=$(sha256sum "$work/image/layer.tar" | cut -d ' ' -f 1)
architecture=$(dpkg --print-architecture 2>/dev/null || echo amd64)
cat >"$work/image/config.json" <<END
{"architecture": "$architecture", "os": "linux", "rootfs": {"type": "layers", "diff_ids": ["sha256:$layer"]},
 "config": {"Entrypoint": ["/start.sh"], "Cmd": ["httpd", "-f", "-p", "8080", "-h", "/data"], "Volumes": {"/data": {}}, "Env": ["PATH=/bin"]}}
END
echo '[{"Config": "config.json", "RepoTags": ["shop:1"], "Layers": ["layer.tar"]}]' >"$work/image/manifest.json"
tar -C "$work/image" -cf "$file" manifest.json config.json layer.tar
