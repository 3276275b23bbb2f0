x-server: &server
  image: programs:1
  entrypoint: /entrypoint.sh
  command: postgres -c listen_addresses=*
  stop_signal: SIGINT
  shm_size: 128m
  volumes: ["./entrypoint.sh:/entrypoint.sh:ro", /var/lib/postgresql/data]
  healthcheck: {test: pg_isready -U postgres, interval: 3s, start_period: 5m}
services:
  primary: *server
  standby:
    <<: *server
    environment: {PRIMARY: primary}
    depends_on: {primary: {condition: service_healthy}}
