#!/usr/bin/env bash
# Backs up, verifies, grows and restores a volume with a size, on the cluster that `bulkhead` reaches: backups.sh REPOSITORY
# The phase `backups` of hosts.sh runs it in a guest. It needs restic and a static /bin/busybox.
# shellcheck source=tests/guest/checks.sh
. "$(dirname "$0")/checks.sh"
export RESTIC_REPOSITORY=$1 RESTIC_PASSWORD=sesame

in_db() { bulkhead exec -T shop_db -- /bin/busybox "$@"; }

backup() { bulkhead backup "$@" --volume shop_data --wait-timeout 10m; }

# Prints whether the volume's file system is larger than its first size.
has_grown() { in_db df -Pm /data | awk 'END { print ($2 > 64 ? "yes" : "no") }'; }

# deploy SIZE
deploy() {
    cat >compose.yaml <<END
services:
  db:
    image: busybox:1
    user: "0"
    command: [sleep, 7d]
    stop_grace_period: 1s
    volumes: ["data:/data"]
volumes:
  data:
    x-size: $1
    x-backup: {repository: "$RESTIC_REPOSITORY", secret: backup, schedule: "0 0 29 2 *", keep: 1d}
secrets:
  backup: {file: backup.env}
END
    bulkhead stack deploy --yes --wait-timeout 10m shop
}

echo "RESTIC_PASSWORD=$RESTIC_PASSWORD" >backup.env
bulkhead image pack /bin/busybox -t busybox:1
deploy 64m
expect "the volume has its size" no has_grown
in_db sh -c 'echo one >/data/file && /bin/busybox sync'
snapshot=$(backup create)
in_db sh -c 'echo two >/data/file'
expect "the snapshot of a volume in use passes verification" "$snapshot" backup verify
expect "stock restic reads it" one restic --no-cache --quiet dump latest /data/file

deploy 128m
expect "the volume grows" yes has_grown
expect "it keeps its data" two in_db cat /data/file

bulkhead service scale shop_db=0
backup restore --yes
bulkhead service scale shop_db=1
expect "the restored volume has the content of the snapshot" one in_db cat /data/file
expect "it keeps its new size" yes has_grown
