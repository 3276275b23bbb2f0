#!/usr/bin/env bash
# Builds the Debian package, the tarball and their checksums from a directory of binaries.
# Usage: tools/packaging/build.sh BINARY-DIRECTORY OUTPUT-DIRECTORY
#   COMPRESSION_LEVEL  1 to 9 (default 6)
#   MAINTAINER         the package's maintainer (default: the author of the last commit)
#   SOURCE_DATE_EPOCH  the timestamp of all files (default: the time of the last commit)
set -euo pipefail
umask 022

BINARIES=(bulkhead bulkhead-manager bulkhead-launcher bulkhead-worker bulkhead-proxy bulkhead-chaos bulkhead-probe bulkhead-provider bulkhead-init)

[ $# = 2 ] || { sed -n '3,6s/^# //p' "$0" >&2 && exit 2; }
packaging=$(cd "$(dirname "$0")" && pwd)
repository=$(cd "$packaging/../.." && pwd)
binaries=$(realpath "$1")
output=$(realpath -m "$2")
level=${COMPRESSION_LEVEL:-6}
maintainer=${MAINTAINER:-$(git -C "$repository" log -1 --format='%an <%ae>')}
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$repository" log -1 --format=%ct)}
export SOURCE_DATE_EPOCH
version=$("$binaries/bulkhead" version | cut -d ' ' -f 2)
architecture=$(dpkg --print-architecture)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Writes the man page of a command and of each of its subcommands: write_man_pages DIRECTORY [COMMAND...]
write_man_pages() {
    local directory=$1 name subcommand
    shift
    name=$(echo bulkhead "$@" | tr ' ' -)
    "$binaries/bulkhead" man "$@" >"$directory/$name.1"
    # A page refers to each subcommand on a line of its own, such as "bulkhead\-node\-ls(1)".
    for subcommand in $(sed -n "s/\\\\-/-/g; s/^$name-\\([a-z-]*\\)(1)\$/\\1/p" "$directory/$name.1"); do
        [ "$subcommand" = help ] && [ $# -gt 0 ] && continue
        [ "$*" = help ] || write_man_pages "$directory" "$@" "$subcommand"
    done
}

# Creates the files that both formats install under their prefix: stage_prefix DIRECTORY
stage_prefix() {
    local prefix=$1 binary
    mkdir -p "$prefix"/{bin,share/{man/man1,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}}
    for binary in "${BINARIES[@]}"; do
        strip --remove-section=.comment -o "$prefix/bin/$binary" "$binaries/$binary"
    done
    install -m 755 "$packaging/bulkhead-host-key" "$prefix/bin/"
    install -D -m 644 -t "$prefix/lib/systemd/system" "$packaging"/systemd/*.service
    install -D -m 644 "$packaging/systemd/bulkhead.sysusers" "$prefix/lib/sysusers.d/bulkhead.conf"
    install -D -m 644 "$packaging/systemd/bulkhead.sysctl" "$prefix/lib/sysctl.d/50-bulkhead.conf"
    install -D -m 644 -t "$prefix/share/doc/bulkhead" "$repository/NOTICE" "$repository/docs/how-to/respond-to-alerts.md"
    install -D -m 644 -t "$prefix/share/bulkhead" "$repository/examples/prometheus/alerts.yml"
    "$binaries/bulkhead" metrics runbooks >"$prefix/share/bulkhead/runbooks.html"

    write_man_pages "$prefix/share/man/man1"
    install -D -m 644 -t "$prefix/share/man/man8" "$packaging"/man/*.8
    gzip -9n "$prefix"/share/man/man?/*
    ln -s bulkhead-worker.8.gz "$prefix/share/man/man8/bulkhead-launcher.8.gz"
    ln -s bulkhead-worker.8.gz "$prefix/share/man/man8/bulkhead-proxy.8.gz"
    ln -s bulkhead-chaos.8.gz "$prefix/share/man/man8/bulkhead-probe.8.gz"
    ln -s bulkhead-manager.8.gz "$prefix/share/man/man8/bulkhead-host-key.8.gz"

    "$binaries/bulkhead" completion bash >"$prefix/share/bash-completion/completions/bulkhead"
    "$binaries/bulkhead" completion zsh >"$prefix/share/zsh/site-functions/_bulkhead"
    "$binaries/bulkhead" completion fish >"$prefix/share/fish/vendor_completions.d/bulkhead.fish"
}

# Builds the Debian package: build_deb PREFIX FILE
build_deb() {
    local root=$work/deb
    mkdir -p "$root/DEBIAN"
    cp -a "$1" "$root/usr"
    # Debian 12 keeps units in /lib, and its zsh reads the completions of packages from another directory.
    mkdir "$root/lib"
    mv "$root/usr/lib/systemd" "$root/lib/"
    mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
    install -D -m 644 "$packaging/bulkhead.conf" "$root/etc/bulkhead/bulkhead.conf"
    install -D -m 644 "$packaging/debian/needrestart.conf" "$root/etc/needrestart/conf.d/bulkhead.conf"
    install -D -m 644 "$packaging/firewall/bulkhead.ufw" "$root/etc/ufw/applications.d/bulkhead"
    install -D -m 644 -t "$root/usr/lib/firewalld/services" "$packaging"/firewall/*.xml
    install -D -m 644 "$packaging/debian/lintian-overrides" "$root/usr/share/lintian/overrides/bulkhead"
    install -m 644 "$packaging/debian/copyright" "$root/usr/share/doc/bulkhead/"
    gzip -9n <"$repository/CHANGELOG.md" >"$root/usr/share/doc/bulkhead/NEWS.gz"
    printf 'bulkhead (%s) unstable; urgency=medium\n\n  * NEWS.gz lists the changes.\n\n -- %s  %s\n' \
        "$version" "$maintainer" "$(date -uR -d "@$SOURCE_DATE_EPOCH")" |
        gzip -9n >"$root/usr/share/doc/bulkhead/changelog.gz"

    local control
    control=$(<"$packaging/debian/control")
    control=${control/@VERSION@/"$version"}
    control=${control/@ARCHITECTURE@/"$architecture"}
    control=${control/@MAINTAINER@/"$maintainer"}
    control=${control/@INSTALLED_SIZE@/"$(du -sk --apparent-size "$root" | cut -f 1)"}
    echo "$control" >"$root/DEBIAN/control"
    printf '%s\n' /etc/bulkhead/bulkhead.conf /etc/needrestart/conf.d/bulkhead.conf /etc/ufw/applications.d/bulkhead >"$root/DEBIAN/conffiles"
    install -m 755 -t "$root/DEBIAN" "$packaging"/debian/{preinst,postinst,prerm,postrm}
    (cd "$root" && find lib usr -type f | LC_ALL=C sort | xargs md5sum >DEBIAN/md5sums)
    # gzip unpacks several times faster than xz, which matters on a small server.
    dpkg-deb --root-owner-group -Zgzip "-z$level" --build "$root" "$2" >/dev/null
}

# Builds the tarball: build_tarball PREFIX FILE
build_tarball() {
    local name
    name=$(basename "$2" .tar.gz)
    local root=$work/$name
    cp -a "$1" "$root"
    sed -i 's|/usr/bin/bulkhead|/usr/local/bin/bulkhead|g' "$root"/lib/systemd/system/*
    install -m 644 "$repository/LICENSE" "$root/share/doc/bulkhead/"
    : >"$root/share/bulkhead/manifest"
    (cd "$root" && find bin lib share ! -type d | LC_ALL=C sort >share/bulkhead/manifest)
    install -m 644 "$packaging/bulkhead.conf" "$root/"
    install -D -m 644 -t "$root/firewall" "$packaging"/firewall/*
    install -m 755 "$packaging"/tarball/{install,uninstall}.sh "$packaging/debian/preinst" "$root/"
    tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -c "$name" |
        gzip -n "-$level" >"$2"
}

deb=bulkhead_${version}_$architecture.deb
tarball=bulkhead-$version-linux-$architecture.tar.gz
mkdir -p "$output"
stage_prefix "$work/prefix"
build_deb "$work/prefix" "$output/$deb"
build_tarball "$work/prefix" "$output/$tarball"
(cd "$output" && sha256sum "$deb" "$tarball" | tee SHA256SUMS)
