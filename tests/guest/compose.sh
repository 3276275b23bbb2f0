#!/usr/bin/env bash
# Runs the Compose cluster as a new user would, in a Debian 13 guest that has only the package and Docker. Unlike the host of
# tests/compose/test.sh, the guest always has Compose v2, cgroup v2 and AppArmor.
# Usage: tests/guest/compose.sh PACKAGE-DIRECTORY [PHASE...]
# Without phases, the script runs all of them and stops the guest. With phases, the guest keeps running until the phase `stop`.
set -euo pipefail
NETNS=bulkhead-compose GUEST_RELEASE=trixie GUEST_KERNEL=6.12 GUEST_EXTRAS=docker.io,docker-cli,docker-compose,docker-buildx,nftables
# The guest's clock advances by 1 ns for each instruction, so its timeouts do not depend on the host's speed or load.
GUEST_QEMU_OPTIONS='-m 4096 -icount shift=0'
WAIT_TIMEOUT=${WAIT_TIMEOUT:-1800}
. "$(dirname "$0")/lib.sh"
. "$(dirname "$0")/debian.sh"
# The guest reaches nothing, and QEMU forwards the SSH port.
GUEST=127.0.0.1
GUEST_NETDEV=user,restrict=on,net=$SUBNET.0/24,host=$SUBNET.1,hostfwd=tcp:$GUEST:22-$(guest_address server1):22

PHASES=(boot install first_run cluster rotation)

as_user() { run_as_admin "$GUEST" "$1"; }

expect_no_cluster() {
    local found
    found=$(as_user 'docker ps -aq; docker volume ls -q; docker network ls -qf type=custom; docker image ls -q "localhost/*"; bulkhead context ls -q')
    [ -z "$found" ] || fail "the cluster has left this behind: $found"
}

phase_boot() {
    stop_guests
    build_guest_image
    # The clock of a busy guest is up to 50 times slower than the host's.
    echo '    ServerAliveCountMax 150' >>"$state/ssh_config"
    create_network
    power_on server1
    wait_for "the guest accepts SSH connections" on "$GUEST" true
    # Debian's profiles include one for runc.
    on -n "$GUEST" 'adduser admin docker && systemctl unmask apparmor && systemctl start apparmor docker'
    as_user 'docker compose version --short' | grep '^2\.' || fail "the guest lacks Compose v2"
    as_user "docker info -f '{{.CgroupDriver}} {{.CgroupVersion}} {{.SecurityOptions}}'" | grep '^systemd 2 .*apparmor' ||
        fail "Docker does not use systemd, cgroup v2 and AppArmor"
}

phase_install() {
    on "admin@$GUEST" 'cat >bulkhead.deb' <"$deb"
    as_user 'sudo apt install -y --reinstall ./bulkhead.deb && mkdir -p shop && cp /usr/bin/bulkhead-probe shop/'
    # The guest has no registry, so the application builds its image.
    on "admin@$GUEST" 'cat >shop/Dockerfile' <<'END'
FROM scratch
COPY bulkhead-probe /
ENTRYPOINT ["/bulkhead-probe", "serve"]
END
    on "admin@$GUEST" 'cat >shop/docker-compose.yml' <<'END'
services:
  web:
    build: .
    ports: ["8080:80"]
    deploy:
      replicas: 2
      placement: {max_replicas_per_node: 1}
      resources: {limits: {memory: 64M}}
END
}

phase_first_run() {
    as_user 'cd shop && bulkhead chaos run -c docker-compose.yml && test -s chaos-report.html'
    expect_no_cluster
    pass "chaos run works as the first command, without root"
}

phase_cluster() {
    as_user '
        bulkhead dev up --driver compose
        bulkhead stack deploy -c shop/docker-compose.yml
        request() { curl -fsS --retry 10 --retry-delay 1 --retry-all-errors http://localhost:8080/health; }
        request
        [ "$(cat /sys/fs/cgroup/system.slice/docker-*.scope/bulkhead-*/*/memory.max | uniq)" = $((64 << 20)) ]
        bulkhead exec shop_web -- /bulkhead-probe exit 0
        cd ~/.local/share/bulkhead-dev
        docker compose kill manager-1
        [ "$(bulkhead dev status --filter state=killed -q)" = manager-1 ]
        echo value | bulkhead secret create written-after-the-kill -
        request
        docker compose start manager-1
        cd
        bulkhead dev down'
    expect_no_cluster
    pass "dev up runs a service with a memory limit, which survives the loss of a manager"
}

phase_rotation() {
    as_user 'sudo bulkhead chaos run --driver compose rotation-under-partition && sudo test -s chaos-report/report.md'
    expect_no_cluster
    pass "one command partitions a Compose cluster during a root CA rotation, and writes the report"
}

run_phases compose-v2 "$@"
