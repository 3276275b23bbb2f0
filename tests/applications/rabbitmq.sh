#!/usr/bin/env bash
# Deploys examples/rabbitmq across two workers. The replicas form one cluster, and a replaced replica rejoins it.
# shellcheck source=tests/applications/lib.sh
. "$(dirname "$0")/lib.sh"

rabbitmqctl() { bulkhead exec -T "mq_rabbitmq.$1" -- rabbitmqctl --quiet "${@:2}"; }
running_nodes() { rabbitmqctl "$1" cluster_status --formatter json | jq -r '.running_nodes | sort | join(" ")'; }
readonly ALL_NODES="rabbit@rabbit1 rabbit@rabbit2 rabbit@rabbit3"

start_cluster
add_user rabbitmq rabbitmq 999 /var/lib/rabbitmq
install -d -o 999 -g 999 "$(image_files rabbitmq)/var/lib/rabbitmq/mnesia"
# The scripts in /usr/sbin are Debian's wrappers, which must start as root.
load_image rabbitmq '{"Cmd": ["rabbitmq-server"], "Env": ["PATH=/usr/lib/rabbitmq/bin:/usr/bin", "LANG=C.UTF-8"]}' rabbitmq-server
head -c 32 /dev/urandom | sha256sum | head -c 64 | bulkhead secret create erlang-cookie - >/dev/null

step "three replicas form a cluster on two workers"
RABBITMQ_IMAGE=rabbitmq:1 bulkhead stack deploy -c "$(dirname "$0")/../../examples/rabbitmq/docker-compose.yml" mq --wait-timeout 10m
[ "$(count_nodes mq_rabbitmq)" = 2 ] || fail "the replicas do not run on both workers"
eventually "all nodes are in one cluster" prints "$ALL_NODES" running_nodes 1

step "a replaced replica rejoins, and has what was written through another replica"
rabbitmqctl 1 add_vhost orders
old_task=$(bulkhead service ps mq_rabbitmq --format json | jq -r '.[] | select(.slot == 3 and .state == "running") | .id')
rabbitmqctl 1 --node rabbit@rabbit3 eval 'init:stop().' >/dev/null
is_replaced() {
    bulkhead service ps mq_rabbitmq --format json |
        jq -e --arg old "$old_task" 'any(.slot == 3 and .state == "running" and .id != $old)'
}
eventually "slot 3 has a new task" is_replaced
eventually "all nodes are in one cluster again" prints "$ALL_NODES" running_nodes 3
rabbitmqctl 3 list_vhosts | grep -x orders >/dev/null || fail "the new task lacks the virtual host"
