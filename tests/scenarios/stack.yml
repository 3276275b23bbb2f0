# A stack that should survive every built-in scenario: it has no state, and a task on each worker.
services:
  web:
    image: web:1
    command: [serve]
    ports: ["${PORT:?}:80"]
    restart: always
    deploy: {mode: global}
