#!/usr/bin/env bash
# Runs docker-py's integration tests, Ansible's modules and the Docker CLI against `bulkhead api docker`, without a route out.
# DOCKER_PY is a checkout of docker/docker-py, and PYTHON an interpreter that has the packages of requirements.txt.
# PHASES selects some of cli, races, ansible and docker_py.
# shellcheck source=../isolated.sh
. "$(dirname "$0")/../isolated.sh"
here=$(realpath "$(dirname "$0")")
DOCKER_PY=$(realpath "$DOCKER_PY")
export DOCKER_HOST=unix://$work/api.sock DOCKER_CONFIG=$work/docker DOCKER_TEST_API_VERSION=1.41
export PYTHONPATH=$work/python:$DOCKER_PY:$here PYTHONDONTWRITEBYTECODE=1 ANSIBLE_HOME=$work/ansible LC_ALL=C.UTF-8
unset DOCKER_CONTEXT

# Loads BusyBox under the names that the tests use.
load_images() {
    local root=$work/root image=$work/image name
    mkdir -p "$root/bin" "$image"
    cp "$(command -v busybox)" "$root/bin/busybox"
    for name in sh cat echo ls sleep true; do ln -s busybox "$root/bin/$name"; done
    tar -C "$root" -cf "$image/layer.tar" .
    jq -n --arg architecture "$(dpkg --print-architecture)" --arg layer "sha256:$(sha256sum "$image/layer.tar" | cut -d ' ' -f 1)" \
        '{$architecture, os: "linux", rootfs: {type: "layers", diff_ids: [$layer]}, config: {Env: ["PATH=/bin"]}}' >"$image/config.json"
    for name in alpine:3.10 alpine:latest busybox:latest; do
        jq -n --arg name "$name" '[{Config: "config.json", RepoTags: [$name], Layers: ["layer.tar"]}]' >"$image/manifest.json"
        tar -C "$image" -cf "$work/image.tar" manifest.json config.json layer.tar
        bulkhead image load "$work/image.tar" >/dev/null
    done
}

phase_cli() {
    docker service create -q --name 3rd_Web --init --stop-signal SIGQUIT -p 80 busybox sh -c 'echo "v$V"; sleep 999'
    docker service update -q --env-add V=2 3rd_Web
    eventually "both tasks have logged" prints $'v\nv2' docker service logs --raw 3rd_Web
    prints '3rd_Web 1/1' docker service ls --format '{{.Name}} {{.Replicas}}'
    docker service rollback -q 3rd_Web
    eventually "the rollback has completed" prints rollback_completed docker service inspect -f '{{.UpdateStatus.State}}' 3rd_Web
    prints '[]' docker service inspect -f '{{.Spec.TaskTemplate.ContainerSpec.Env}}' 3rd_Web
    docker service scale -d 3rd_Web=0
    ! docker service rollback -d 3rd_Web || fail "a rollback after scaling has undone an earlier update"
    bulkhead service update --detach --stop-signal SIGINT 3rd_web
    prints 2 docker service inspect -f '{{.Spec.TaskTemplate.ContainerSpec.StopSignal}}' 3rd_Web
    docker service inspect --pretty 3rd_Web >/dev/null

    docker service create -q --name job --mode replicated-job --replicas 2 --max-concurrent 1 --log-driver none busybox echo ran
    prints '' docker service logs --raw job
    docker service update -q --log-driver local job
    prints $'ran\nran' docker service logs --raw job
    docker service rm 3rd_Web job

    docker stack deploy -q --detach=false -c "$here/stack.yml" shop
    local tasks
    tasks=$(docker stack ps -q --no-trunc shop)
    docker stack deploy -q --detach=false -c "$here/stack.yml" shop
    prints "$tasks" docker service ps -q shop_web
    prints "$(cat "$here/stack.yml")" bulkhead exec shop_web -- cat /run/secrets/key
    ! docker service create -d --name shop_other busybox true || fail "a service outside the stack has taken its prefix"
    docker stack rm shop
    prints '' docker network ls -q
}

phase_races() { "$PYTHON" "$here/races.py"; }

phase_ansible() {
    local release changed
    for release in 1 2; do
        for changed in '[1-9]' 0; do
            "$PYTHON" -m ansible playbook -i localhost, -c local -e "ansible_python_interpreter=$PYTHON release=$release" \
                "$here/playbook.yml" </dev/null 2>&1 | tee "$work/ansible.log"
            grep -q "changed=$changed " "$work/ansible.log" || fail "expected changed=$changed for release $release"
        done
    done
    prints global docker service ls -f name=site_agent --format '{{.Mode}}'
    docker service rm site_web site_agent
}

run_tests() { (cd "$DOCKER_PY/tests/integration" && "$PYTHON" -m pytest -p harness -p no:cacheprovider --timeout 300 -q -rf "$@"); }

phase_docker_py() {
    run_tests api_{network,volume,secret,config,service}_test.py models_{networks,volumes,services}_test.py
    # These tests expect a cluster of one manager.
    bulkhead node rm --yes --force worker-1
    run_tests -k node api_swarm_test.py models_nodes_test.py
}

# A checkout does not know its version, which Ansible checks.
mkdir -p "$work/python/docker-7.1.0.dist-info"
printf 'Name: docker\nVersion: 7.1.0\n' >"$work/python/docker-7.1.0.dist-info/METADATA"
bulkhead dev up --managers 1 --workers 1 >"$work/up.log" 2>&1 || fail "the cluster did not start: $(cat "$work/up.log")"
load_images
bulkhead api docker --listen "$work/api.sock" --allow-changes &
eventually "the API answers" docker node ls
for phase in ${PHASES:-cli races ansible docker_py}; do
    step "$phase"
    "phase_$phase"
done
