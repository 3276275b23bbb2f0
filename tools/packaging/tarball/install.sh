#!/bin/sh
# Installs or upgrades Bulkhead in /usr/local. The script enables and starts nothing.
# An upgrade restarts the daemons that are running.
set -eu

fail() {
    echo "install.sh: $1" >&2
    exit 1
}

cd "$(dirname "$0")"
[ "$(id -u)" = 0 ] || fail "the installation needs root; run: sudo $0"
command -v systemd-sysusers >/dev/null || fail "systemd-sysusers is missing; Bulkhead's units need systemd"
[ ! -e /usr/bin/bulkhead ] || fail "/usr/bin/bulkhead exists; remove the Bulkhead package first"
sh ./preinst upgrade

# install(1) replaces a file instead of overwriting it, so running processes are not affected.
while read -r file; do
    case $file in
    bin/*) mode=755 ;;
    *) mode=644 ;;
    esac
    install -D -m "$mode" "$file" "/usr/local/$file"
done <share/bulkhead/manifest
install -m 755 uninstall.sh /usr/local/share/bulkhead/uninstall.sh
[ -e /etc/bulkhead/bulkhead.conf ] || install -D -m 644 bulkhead.conf /etc/bulkhead/bulkhead.conf
# Neither firewall reads profiles from /usr/local. A profile opens no port until an administrator allows it.
[ -e /etc/ufw/applications.d/bulkhead ] || install -D -m 644 firewall/bulkhead.ufw /etc/ufw/applications.d/bulkhead
install -D -m 644 -t /usr/lib/firewalld/services firewall/*.xml || echo "install.sh: skipped the profiles for firewalld" >&2

systemd-sysusers bulkhead.conf
# Release 0.1 had a backup timer.
rm -f /usr/local/lib/systemd/system/bulkhead-backup.timer /usr/local/lib/systemd/system/bulkhead-backup.service
if [ -d /run/systemd/system ]; then
    # In a container, the setting is read-only.
    /lib/systemd/systemd-sysctl --prefix=/kernel/pty/max || true
    systemctl daemon-reload
    # In one transaction, the worker would stay stopped until the manager is ready, and connections to its tasks would wait.
    systemctl try-restart bulkhead-manager.service
    systemctl try-restart bulkhead-worker.service bulkhead-metrics.service 'bulkhead-provider@*.service'
fi
echo "Bulkhead is installed. Run 'bulkhead init' to create a cluster, or 'bulkhead join' to join one."
