#!/usr/bin/env bash
# Checks deployments, a rollback, `run` and `port-forward` on the cluster that `bulkhead` reaches.
# The phase `deployments` of hosts.sh runs it in a guest. It needs curl and a static /bin/busybox.
# shellcheck source=tests/guest/checks.sh
. "$(dirname "$0")/checks.sh"

FORWARDED_PORT=18080

in_web() { bulkhead exec -T shop_web -- /bin/busybox "$@"; }

# Prints each file of the site as NAME:CONTENT, in one line.
site() { in_web sh -c 'cd /site && /bin/busybox grep . *' | xargs; }

# Deploys the stack with a migration that exits with a code: deploy VERSION CODE
deploy() {
    echo "$1" >site/version
    cat >compose.yaml <<END
services:
  migrate:
    image: busybox:1
    command: [sh, -c, "echo migration to $1; exit $2"]
    restart: "no"
  web:
    image: busybox:1
    user: "0"
    command: [httpd, -f, -p, "8000", -h, /site]
    stop_grace_period: 1s
    volumes: ["./site:/site"]
    depends_on: {migrate: {condition: service_completed_successfully}}
END
    bulkhead stack deploy --wait-timeout 10m shop 2>&1 | tee deploy.log >&2
}

bulkhead image pack /bin/busybox -t busybox:1
mkdir site
echo local >site/old
deploy one 0
in_web sh -c 'echo task >/site/upload'
expect "the task has the local directory" "old:local upload:task version:one" site

rm site/old
expect "a failed migration fails the deployment" " (exit code 6)" deploy two 1
expect "the error has the migration's log" "migration to two" grep -om 1 'migration to two$' deploy.log
expect "the old version keeps running" "old:local upload:task version:one" site

deploy three 0
expect "a deployment applies the local edits and keeps the task's file" "upload:task version:three" site
bulkhead stack rollback --yes --wait-timeout 10m shop 1
expect "a rollback restores the local files" "old:local upload:task version:one" site

expect "run has the service's volume, and returns the exit code" "task (exit code 7)" \
    bulkhead run -T shop_web -- sh -c '/bin/busybox cat /site/upload; exit 7'
bulkhead port-forward shop_web "$FORWARDED_PORT:8000" &
expect "port-forward reaches an unpublished port" one \
    curl -fs --noproxy '*' --max-time 120 --retry 120 --retry-connrefused --retry-delay 1 "http://127.0.0.1:$FORWARDED_PORT/version"

expect "a task has eth0 with an address" 1 in_web sh -c '/bin/busybox ip -4 address show eth0 | /bin/busybox grep -cm 1 inet'
expect "a task sees the online CPUs" "$(cat /sys/devices/system/cpu/online)" in_web cat /sys/devices/system/cpu/online
