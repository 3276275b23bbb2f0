services:
  migrate:
    image: web:latest
    command: ["true"]
    restart: "no"
  web:
    image: web:latest
    command: [bulkhead-probe, serve]
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.hostname == worker-1]}}
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes:
  data:
