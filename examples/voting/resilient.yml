# Overrides docker-compose.yml, so that the application accepts and keeps votes while any one node is down.
services:
  vote:
    deploy: &one-on-each-worker
      replicas: 2
      placement: {max_replicas_per_node: 1}

  queue:
    command: [redis-server, --protected-mode, "no", --dir, /data, --appendonly, "yes", --appendfsync, always]
    volumes: ["queue:/data"]
    deploy: *one-on-each-worker

volumes:
  queue:
    name: "voting-queue-{{.Task.Slot}}"
