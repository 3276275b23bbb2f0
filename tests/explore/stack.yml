# The application of tests/probe/src/ledger.rs. FLAW is none, no-timeout, no-reconnect or early-ack.
# Both services are on one node, so the faults of nodes never separate them.
services:
  web:
    image: ledger:1
    command: [ledger-web, "db:80", "${FLAW:?}"]
    ports: ["${PORT:?}:80"]
    restart: always
    deploy: {placement: {constraints: [node.name == worker-1]}}
  db:
    image: ledger:1
    command: [ledger-store, /data/ledger]
    volumes: ["data:/data"]
    restart: always
    deploy: {placement: {constraints: [node.name == worker-1]}}
volumes:
  data: {}
