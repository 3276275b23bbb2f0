services:
  app:
    image: programs:1
    entrypoint: /entrypoint.sh
    environment: {PUID: 1234, PGID: 5678}
    volumes: ["./entrypoint.sh:/entrypoint.sh:ro", "config:/config"]
volumes:
  config:
