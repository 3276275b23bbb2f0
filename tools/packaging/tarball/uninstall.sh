#!/bin/sh
# Stops all tasks and removes the files that install.sh installed.
# With --purge, the script also deletes keys, volumes, the configuration and the system user, but never the backups.
set -eu

MANIFEST=/usr/local/share/bulkhead/manifest
UNITS="bulkhead-metrics.service bulkhead-tasks.service bulkhead-worker.service bulkhead-manager.service"

fail() {
    echo "uninstall.sh: $1" >&2
    exit 1
}

case $* in
'' | --purge) ;;
*) fail "usage: $0 [--purge]" ;;
esac
[ "$(id -u)" = 0 ] || fail "the removal needs root; run: sudo $0 $*"
[ ! -e /usr/bin/bulkhead ] || fail "a package installed Bulkhead on this host; remove it with the package manager"

if [ -e "$MANIFEST" ]; then
    # shellcheck disable=SC2086 # UNITS is a list.
    [ ! -d /run/systemd/system ] || systemctl stop $UNITS 'bulkhead-provider@*.service'
    if [ -d /var/lib/bulkhead-worker/launcher ]; then
        /usr/local/bin/bulkhead-launcher --data /var/lib/bulkhead-worker --forget
    fi
    sed 's|^|/usr/local/|' "$MANIFEST" | xargs rm -f
    rm -rf /usr/local/share/bulkhead /usr/local/share/doc/bulkhead
    rm -f /usr/lib/firewalld/services/bulkhead-manager.xml /usr/lib/firewalld/services/bulkhead-worker.xml
fi
if [ "$*" = --purge ]; then
    for unit in $UNITS; do
        rm -f /etc/systemd/system/*.wants/"$unit" /etc/systemd/system/*.requires/"$unit"
    done
    # /var/lib/bulkhead-provider stays, because the machines of a provider keep running and may have their disks there.
    rm -f /etc/systemd/system/*.wants/bulkhead-provider@*.service /etc/systemd/system/bulkhead-provider@*.service.d/cluster-up.conf
    rmdir /etc/systemd/system/bulkhead-provider@*.service.d 2>/dev/null || true
    for directory in /var/lib/bulkhead-manager /var/lib/bulkhead-host-keys /var/lib/bulkhead-worker /etc/bulkhead; do
        [ -d "$directory" ] || continue
        find "$directory/" -xdev -mindepth 1 -delete
        # A mount point or a symbolic link stays, empty.
        rmdir "$directory" 2>/dev/null || true
    done
    rm -f /etc/ufw/applications.d/bulkhead
    # systemd keeps the directory of a dynamic user in /var/lib/private, and links to it.
    rm -rf /var/lib/private/bulkhead-metrics /var/lib/bulkhead-metrics
    rmdir /var/log/bulkhead-manager 2>/dev/null || true
    # A later user with the same ID must not inherit the backups or the forwarded audit log.
    [ ! -d /var/log/bulkhead-manager ] || chown -R root:root /var/log/bulkhead-manager
    [ ! -d /var/lib/bulkhead-backups ] || chown -R root:root /var/lib/bulkhead-backups
    # Other launchers, such as those of "bulkhead dev up", may still have claims here.
    [ ! -d /run/bulkhead ] || find /run/bulkhead -depth -type d -empty -delete
    ! getent passwd bulkhead-manager >/dev/null || userdel bulkhead-manager
fi
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    # systemd keeps listing a failed unit after its file is gone.
    systemctl reset-failed 'bulkhead-*' || true
fi
