services:
  web:
    image: web:latest
    command: ["${PROGRAM:-bulkhead-probe}", serve]
    ports: ["8080:80"]
    x-ingress: ["shop.internal:80"]
    secrets: [key]
    healthcheck: {test: "wget -qO- http://127.0.0.1/health", interval: 3s, timeout: 30s}
    deploy: {replicas: 2}
  db:
    image: db:latest
    command: [bulkhead-probe, serve]
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.hostname == worker-1]}}
volumes:
  data:
    x-backup: {repository: "$REPOSITORIES/volume", secret: backup, schedule: "0 0 29 2 *", keep: 1h}
secrets:
  key: {external: true}
  backup: {external: true}
