# A RabbitMQ cluster of three replicas. RabbitMQ names each node after its host name, and keeps that name in its data.
#
# Create the Erlang cookie first: openssl rand -hex 32 | tr -d '\n' | bulkhead secret create erlang-cookie -
services:
  rabbitmq:
    image: ${RABBITMQ_IMAGE:-rabbitmq:3.13}
    hostname: "rabbit{{.Task.Slot}}"
    user: rabbitmq
    environment:
      RABBITMQ_LOGS: "-"
      # One scheduler that does not spin, for small machines. Remove this setting in production.
      RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: +S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none
    configs:
      - {source: settings, target: /etc/rabbitmq/rabbitmq.conf}
    secrets:
      - {source: erlang-cookie, target: /var/lib/rabbitmq/.erlang.cookie, uid: "999", gid: "999", mode: 0400}
    volumes: ["data:/var/lib/rabbitmq/mnesia"]
    tmpfs: [/var/log/rabbitmq]
    restart: always
    healthcheck:
      # A node opens this port after it has joined the cluster.
      test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/5672"]
      interval: 10s
      start_period: 10m
    stop_grace_period: 1m
    deploy:
      replicas: 3
      resources: {limits: {memory: 1g}}

configs:
  settings:
    content: |
      cluster_formation.peer_discovery_backend = classic_config
      cluster_formation.classic_config.nodes.1 = rabbit@rabbit1
      cluster_formation.classic_config.nodes.2 = rabbit@rabbit2
      cluster_formation.classic_config.nodes.3 = rabbit@rabbit3

secrets:
  erlang-cookie: {external: true}

volumes:
  data:
    name: "rabbitmq-{{.Task.Slot}}"
