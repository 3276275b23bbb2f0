version: "3.9"
services:
  web:
    image: busybox
    command: sleep 999
    init: true
    labels: {tier: web}
    ports: ["8090:80"]
    volumes: ["data:/data"]
    secrets: [key]
    configs: [site]
    healthcheck: {test: "true", interval: 1s}
    deploy:
      resources: {limits: {memory: 64M}}
      update_config: {order: start-first}
networks: {default: {name: front}}
volumes: {data: {}}
secrets: {key: {file: stack.yml}}
configs: {site: {file: stack.yml}}
