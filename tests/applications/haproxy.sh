#!/usr/bin/env bash
# HAProxy discovers the replicas of a service on two nodes with `server-template`. Its TCP health checks must report a replica as
# down exactly while nothing listens on its port.
# shellcheck source=tests/applications/lib.sh
. "$(dirname "$0")/lib.sh"
worker=$BULKHEAD_DEV_SUBNET.2

step "deploying HAProxy"
start_cluster
add_user haproxy haproxy 99 /var/lib/haproxy
load_image haproxy '{"User": "haproxy", "Env": ["PATH=/usr/sbin:/usr/bin"]}' haproxy busybox
cat >"$work/haproxy.cfg" <<'END'
defaults
    mode http
    timeout connect 5s
    timeout client 30s
    timeout server 30s

resolvers docker
    nameserver dns 127.0.0.11:53
    hold valid 1s

frontend web
    bind :8080
    default_backend web

frontend stats
    bind :8404
    stats enable
    stats uri /

backend web
    balance roundrobin
    server-template web 4 tasks.web:8000 check inter 500ms resolvers docker resolve-prefer ipv4 init-addr none
END
# A replica of `web` keeps running without a server. The test starts and stops the server with the file /tmp/listen.
cat >"$work/docker-compose.yml" <<'END'
services:
  haproxy:
    image: haproxy:1
    command: [haproxy, -db, -f, /etc/haproxy.cfg]
    ports: ["18080:8080", "18404:8404"]
    configs: [{source: haproxy, target: /etc/haproxy.cfg}]
  web:
    image: haproxy:1
    init: true
    command:
      - bash
      - -c
      - |
        echo $$RANDOM$$RANDOM >/tmp/index.html
        while true; do
          until [ -e /tmp/listen ]; do sleep 0.2; done
          busybox httpd -f -p 8000 -h /tmp &
          while [ -e /tmp/listen ]; do sleep 0.2; done
          kill $$!
        done
    deploy:
      replicas: 2
      placement: {max_replicas_per_node: 1}
configs:
  haproxy: {file: haproxy.cfg}
END
bulkhead stack deploy -c "$work/docker-compose.yml" lb

# Prints the state and the last check result of each server that has an address.
servers() {
    curl -fsS "http://$worker:18404/;csv" | awk -F, '$1 == "web" && $2 ~ /^web/ && $18 !~ /MAINT/ { print $18 "/" $37 }' | sort | xargs
}
# Prints how many different replicas respond to six requests, all of which must succeed.
responding_replicas() {
    for _ in 1 2 3 4 5 6; do curl -fsS "http://$worker:18080/" || return; done | sort -u | wc -l
}
in_replica() { bulkhead exec -T "lb_web.$1" -- "${@:2}"; }

step "checking that replicas without a server are down"
eventually "both replicas refuse the health check" prints "DOWN/L4CON DOWN/L4CON" servers

step "checking that both replicas come up"
in_replica 1 touch /tmp/listen
in_replica 2 touch /tmp/listen
eventually "both replicas are up" prints "UP/L4OK UP/L4OK" servers
prints 2 responding_replicas || fail "HAProxy does not use both replicas"

# One replica is on the node of HAProxy, and the other is not.
for slot in 1 2; do
    step "stopping and starting the server of replica $slot"
    in_replica $slot rm /tmp/listen
    eventually "replica $slot is down" prints "DOWN/L4CON UP/L4OK" servers
    prints 1 responding_replicas || fail "HAProxy still uses replica $slot"
    in_replica $slot touch /tmp/listen
    eventually "replica $slot is up again" prints "UP/L4OK UP/L4OK" servers
done

step "checking the traffic statistics"
bulkhead traffic lb_web --format json | jq -e 'map(select(.port == 8000)) | .[0] | .failed > 0 and .denied == 0' >/dev/null ||
    fail "refused health checks must count as failed: $(bulkhead traffic lb_web)"
