#!/usr/bin/env bash
# Deploys examples/etcd across two workers. No replica is healthy before it has reached a quorum, and a replaced replica
# rejoins under its old name and address.
# shellcheck source=tests/applications/lib.sh
. "$(dirname "$0")/lib.sh"

etcdctl() { bulkhead exec -T "kv_etcd.$1" -- etcdctl "${@:2}"; }
address_of() { bulkhead exec -T kv_etcd.1 -- getent ahostsv4 "$1" | cut -d ' ' -f 1 | sort -u; }

start_cluster
load_image etcd '{"Env": ["PATH=/usr/bin:/usr/sbin"]}' etcd-server etcd-client

step "three replicas form a cluster on two workers"
ETCD_IMAGE=etcd:1 bulkhead stack deploy -c "$(dirname "$0")/../../examples/etcd/docker-compose.yml" kv --wait-timeout 5m
[ "$(count_nodes kv_etcd)" = 2 ] || fail "the replicas do not run on both workers"
eventually "every member is healthy" etcdctl 1 endpoint health --cluster
[ "$(address_of tasks.etcd | wc -l)" = 3 ] || fail "tasks.etcd does not have three addresses: $(address_of tasks.etcd)"

step "each host name reaches exactly its replica"
for slot in 1 2 3; do
    member=$(etcdctl 1 --endpoints "etcd$slot:2379" endpoint status | cut -d , -f 2 | tr -d ' ')
    etcdctl 1 member list | grep "$member, started, etcd$slot," >/dev/null || fail "etcd$slot reached the member $member"
done
etcdctl 1 --endpoints etcd:2379 put greeting hello >/dev/null

step "the cluster keeps its addresses and its data when every task is replaced"
before=$(address_of tasks.etcd)
bulkhead service restart kv_etcd --wait-timeout 5m
eventually "the addresses are unchanged" prints "$before" address_of tasks.etcd
for slot in 1 2 3; do
    eventually "etcd$slot has the value" prints hello etcdctl "$slot" get greeting --print-value-only
done
