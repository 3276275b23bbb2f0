- hosts: localhost
  gather_facts: false
  tasks:
    - community.docker.docker_secret: {name: site_key, data: value, labels: {tier: web}}
    - community.docker.docker_config: {name: site_conf, data: value, labels: {tier: web}}
    - community.docker.docker_network: {name: site_net, driver: overlay, attachable: true}
    - community.docker.docker_swarm_service: {name: site_agent, image: busybox, command: sleep 999, init: true, mode: global}
    - community.docker.docker_swarm_service:
        name: site_web
        image: alpine:3.10
        resolve_image: true
        command: sleep
        args: ["999"]
        init: true
        replicas: 2
        user: "1000"
        env: {RELEASE: "v{{ release }}"}
        labels: {team: site}
        container_labels: {tier: web}
        hosts: {db: 127.0.0.2}
        cap_drop: [ALL]
        read_only: true
        stop_signal: SIGQUIT
        stop_grace_period: 2s
        healthcheck: {test: "true", interval: 2s, retries: 2}
        limits: {cpus: 0.5, memory: 64M}
        reservations: {memory: 16M}
        placement: {constraints: [node.role == worker], preferences: [{spread: node.labels.zone}]}
        restart_config: {condition: on-failure, delay: 1s, max_attempts: 3}
        update_config: {parallelism: 2, order: start-first, failure_action: rollback}
        networks: [{name: site_net, aliases: [www]}]
        publish: [{published_port: 8091, target_port: 80}, {target_port: 81}]
        mounts: [{type: volume, source: site_data, target: /data}, {type: tmpfs, source: "", target: /cache, tmpfs_size: 1M}]
        secrets: [{secret_name: site_key, filename: key}]
        configs: [{config_name: site_conf, filename: /etc/site.conf}]
