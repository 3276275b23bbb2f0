#!/usr/bin/env bash
# Installs the build dependencies that a Rust toolchain does not include: libseccomp's static archive and a C compiler.
# `networks` adds the test dependencies: `ip` and `nft`, which create and partition the networks of chaos runs, and `newuidmap`,
# for rootless clusters, `jq`, for the example provider, `openssl`, as an independent TLS client, `restic`, for backups, and `busybox`, for an image.
# `demo` adds the demo's dependencies. `guest` adds QEMU and the tools that tests/guest/kernel.sh needs.
# `package` adds the tools for `make package`, `lint` rustfmt and clippy, and `chromium` that browser with Selenium.
# `hosts`, `applications`, `monitoring`, `dashboard`, `interop`, `rotation`, `docker-api`, `tuf`, `templates` and `fuzz` add the tools for those suites of `make test-full`,
# without starting Prometheus as a service. `applications` also updates the package index from which its images are built.
# `deployments`, `wordpress`, `ingress`, `backups` and `replication` do the same for their suites. `programs` adds mmdebstrap, which builds the image of that suite.
# `differential` adds musl for its suite, and `clouds` the CLIs of AWS and Hetzner. `libvirt` adds the daemon, of which the tests start their own instance.
# `cross-arm64` and `cross-macos` add what cross-build.sh needs, and `arm64` the emulator for that suite.
# `bench` adds the load generators and peers for `make bench`, without starting their services. Debian does not package Nomad and Traefik.
set -eu

fail() { printf 'setup: %s\n' "$1" >&2; exit 1; }

command -v cargo >/dev/null || fail "cargo not found: install a stable Rust toolchain with rustup first"

if [ "${1:-}" = lint ] && ! { cargo fmt --version && cargo clippy --version; } >/dev/null 2>&1; then
    rustup component add rustfmt clippy || fail "rustfmt or clippy not found: add both to the Rust toolchain"
fi

missing=()
command -v cc >/dev/null || missing+=(gcc libc6-dev)
archive() {
    [ -n "${LIBSECCOMP_LIB_PATH:-}" ] && [ -e "$LIBSECCOMP_LIB_PATH/libseccomp.a" ] && return 0
    compgen -G '/usr/lib/*/libseccomp.a' >/dev/null || [ -e /usr/lib/libseccomp.a ]
}
archive || missing+=(libseccomp-dev)
if [ "${1:-}" = networks ] && [ "$(id -u)" = 0 ]; then # these tests only run as root
    PATH=$PATH:/usr/sbin:/sbin
    command -v ip >/dev/null || missing+=(iproute2)
    command -v nft >/dev/null || missing+=(nftables)
    command -v curl >/dev/null || missing+=(curl)
    command -v jq >/dev/null || missing+=(jq)
    command -v restic >/dev/null || missing+=(restic)
    command -v rclone >/dev/null || missing+=(rclone) # a server for restic
    command -v rsync >/dev/null || missing+=(rsync)
    command -v bindfs >/dev/null || missing+=(bindfs)
    command -v openssl >/dev/null || missing+=(openssl)
    command -v busybox >/dev/null || missing+=(busybox-static)
    command -v newuidmap >/dev/null || missing+=(uidmap)
fi
if [ "${1:-}" = guest ] && [ "$(id -u)" = 0 ] && [ "$(uname -m)" = x86_64 ]; then # other hosts skip the guest tests
    PATH=$PATH:/usr/sbin:/sbin
    for tool in qemu-system-x86_64:qemu-system-x86 cpio:cpio depmod:kmod xz:xz-utils strip:binutils mke2fs:e2fsprogs \
        newuidmap:uidmap bindfs:bindfs dnsmasq:dnsmasq-base; do
        command -v "${tool%:*}" >/dev/null || missing+=("${tool#*:}")
    done
fi
if [ "${1:-}" = demo ]; then
    command -v curl >/dev/null || missing+=(curl)
    [ "$(id -u)" = 0 ] || command -v newuidmap >/dev/null || missing+=(uidmap)
fi
if [ "${1:-}" = voting ]; then # the software in the image of examples/voting
    command -v busybox >/dev/null || missing+=(busybox-static)
    command -v redis-cli >/dev/null || missing+=(redis-tools)
fi
if [ "${1:-}" = cross-arm64 ]; then
    command -v aarch64-linux-gnu-gcc >/dev/null || missing+=(gcc-aarch64-linux-gnu)
    [ -e /usr/aarch64-linux-gnu/lib/libc.a ] || missing+=(libc6-dev-arm64-cross)
fi
if [ "${1:-}" = arm64 ]; then
    for entry in qemu-system-aarch64:qemu-system-arm pgrep:procps; do
        command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}")
    done
fi
if [ "${1:-}" = package ]; then
    command -v strip >/dev/null || missing+=(binutils)
    command -v dpkg-deb >/dev/null || missing+=(dpkg)
    command -v git >/dev/null || missing+=(git)
    command -v jq >/dev/null || missing+=(jq)
    command -v ssh-keygen >/dev/null || missing+=(openssh-client)
fi
if [ "${1:-}" = hosts ]; then
    PATH=$PATH:/usr/sbin:/sbin
    # Each entry is a command and the package that contains it.
    for entry in qemu-system-x86_64:qemu-system-x86 mmdebstrap:mmdebstrap lintian:lintian mke2fs:e2fsprogs ip:iproute2 \
        ssh:openssh-client depmod:kmod cpio:cpio xz:xz-utils pkill:procps curl:curl jq:jq \
        sbverify:sbsigntool osslsigncode:osslsigncode mcopy:mtools openssl:openssl strip:binutils \
        dnsmasq:dnsmasq-base genisoimage:genisoimage busybox:busybox-static perl:perl swtpm:swtpm rclone:rclone pebble:pebble; do
        command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}")
    done
    [ -e /usr/share/OVMF/OVMF_CODE_4M.secboot.fd ] || missing+=(ovmf)
fi
if [ "${1:-}" = libvirt ]; then
    PATH=$PATH:/usr/sbin:/sbin
    for entry in libvirtd:libvirt-daemon-system qemu-img:qemu-utils swtpm_setup:swtpm-tools nft:nftables iptables:iptables python3:python3; do
        command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}")
    done
fi
if [ "${1:-}" = applications ]; then
    apt-get update -qq || fail "cannot update the package index"
    for tool in curl docker-registry jq skopeo; do
        command -v "$tool" >/dev/null || missing+=("$tool")
    done
    [ -x /usr/sbin/dnsmasq ] || missing+=(dnsmasq-base)
    command -v busybox >/dev/null || missing+=(busybox-static)
fi
if [ "${1:-}" = programs ]; then
    command -v mmdebstrap >/dev/null || missing+=(mmdebstrap)
fi
if [ "${1:-}" = deployments ]; then # Django, Gunicorn and PostgreSQL are only unpacked into images
    apt-get update -qq || fail "cannot update the package index"
    for tool in jq python3; do
        command -v "$tool" >/dev/null || missing+=("$tool")
    done
fi
if [ "${1:-}" = wordpress ]; then # the servers are only unpacked into images
    apt-get update -qq || fail "cannot update the package index"
    command -v pgrep >/dev/null || missing+=(procps)
    command -v restic >/dev/null || missing+=(restic)
    command -v rclone >/dev/null || missing+=(rclone)
fi
if [ "${1:-}" = ingress ]; then
    PATH=$PATH:/usr/sbin:/sbin
    apt-get update -qq || fail "cannot update the package index"
    for entry in pebble:pebble testssl:testssl.sh certutil:libnss3-tools pgrep:procps haproxy:haproxy keepalived:keepalived; do
        command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}")
    done
    for entry in grpc:python3-grpcio cryptography:python3-cryptography; do
        /usr/bin/python3 -c "import ${entry%:*}" 2>/dev/null || missing+=("${entry#*:}")
    done
    # The package would start its service. That of keepalived does not start without a configuration.
    command -v haproxy >/dev/null || [ ! -d /run/systemd/system ] || systemctl mask haproxy.service
fi
if [ "${1:-}" = backups ]; then
    apt-get update -qq || fail "cannot update the package index"
    for entry in curl:curl restic:restic pgrep:procps; do
        command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}")
    done
fi
if [ "${1:-}" = replication ]; then # PostgreSQL and drbd-utils are only unpacked
    apt-get update -qq || fail "cannot update the package index"
    for entry in nbdkit:nbdkit pgrep:procps bc:bc bison:bison flex:flex; do # the last three build User-mode Linux
        command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}")
    done
    /usr/bin/python3 -c 'import psycopg2' 2>/dev/null || missing+=(python3-psycopg2)
fi
if [ "${1:-}" = monitoring ]; then
    command -v strace >/dev/null || missing+=(strace)
    command -v strip >/dev/null || missing+=(binutils)
    if [ ! -x /usr/bin/prometheus ]; then
        missing+=(prometheus)
        # The package would start a server that listens on all addresses.
        [ ! -d /run/systemd/system ] || systemctl mask prometheus.service
    fi
fi
if [ "${1:-}" = interop ]; then
    for entry in umoci:umoci skopeo:skopeo busybox:busybox-static docker-registry:docker-registry openssl:openssl buildah:buildah \
        ip:iproute2; do
        command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}")
    done
fi
if [ "${1:-}" = differential ]; then # a second C library for the probe
    command -v musl-gcc >/dev/null || missing+=(musl-tools)
    command -v python3 >/dev/null || missing+=(python3)
fi
if [ "${1:-}" = rotation ]; then # a second implementation of a company's CA
    command -v cfssl >/dev/null || missing+=(golang-cfssl)
fi
if [ "${1:-}" = docker-api ] || [ "${1:-}" = cross-macos ]; then
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
fi
if [ "${1:-}" = clouds ]; then
    for entry in aws:awscli hcloud:hcloud-cli ssh-keygen:openssh-client; do
        [ -x "/usr/bin/${entry%:*}" ] || missing+=("${entry#*:}")
    done
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
fi
if [ "${1:-}" = tuf ]; then
    command -v faketime >/dev/null || missing+=(faketime)
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
fi
if [ "${1:-}" = templates ]; then
    /usr/bin/python3 -c 'import yaml' 2>/dev/null || missing+=(python3-yaml)
fi
if [ "${1:-}" = fuzz ]; then # libFuzzer is written in C++
    command -v c++ >/dev/null || missing+=(g++)
fi
if [ "${1:-}" = dashboard ]; then
    command -v firefox-esr >/dev/null || missing+=(firefox-esr)
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
    if [ ! -x /usr/sbin/sshd ]; then
        missing+=(openssh-server)
        # The package would start a server that listens on all addresses.
        if [ -d /run/systemd/system ]; then
            systemctl mask ssh.service
            echo "setup: masked ssh.service; to use it, run: systemctl unmask ssh.service" >&2
        fi
    fi
fi
if [ "${1:-}" = chromium ]; then
    command -v chromium >/dev/null || missing+=(chromium)
    command -v chromedriver >/dev/null || missing+=(chromium-driver)
    /usr/bin/python3 -c 'import selenium' 2>/dev/null || missing+=(python3-selenium)
fi
if [ "${1:-}" = bench ] && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then # the benchmarks skip a missing tool
    PATH=$PATH:/usr/sbin:/sbin
    for tool in iperf3:iperf3 wrk:wrk h2load:nghttp2-client crun:crun ip:iproute2 busybox:busybox-static redis-benchmark:redis-tools; do
        command -v "${tool%:*}" >/dev/null || missing+=("${tool#*:}")
    done
    for server in haproxy caddy; do
        command -v "$server" >/dev/null && continue
        missing+=("$server")
        # The package would start its service. That of iperf3 is disabled by default.
        if [ -d /run/systemd/system ]; then
            systemctl mask "$server.service"
            echo "setup: masked $server.service; to use it, run: systemctl unmask $server.service" >&2
        fi
    done
fi
[ ${#missing[@]} -eq 0 ] && exit 0

install="apt-get install -y --no-install-recommends ${missing[*]}"
[ "$(id -u)" = 0 ] || fail "these packages are missing; run as root: $install"
command -v apt-get >/dev/null || fail "apt-get not found; install the equivalents of these Debian packages: ${missing[*]}"
export DEBIAN_FRONTEND=noninteractive
# Update the package index only if the installation fails.
$install >/dev/null 2>&1 || { apt-get update -qq && $install; } >/dev/null || fail "failed: $install"
archive || fail "libseccomp.a is still not found; set LIBSECCOMP_LIB_PATH to its directory"
