services:
  watcher:
    image: programs:1
    init: true
    command: inotifywait --monitor --event close_write /inbox
    volumes: ["inbox:/inbox:ro"]
  client:
    volumes: ["inbox:/inbox"]
volumes:
  inbox:
