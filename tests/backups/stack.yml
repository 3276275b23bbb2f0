services:
  db:
    image: postgres:1
    command: postgres -c config_file=/etc/postgresql/postgresql.conf
    environment: {POSTGRES_PASSWORD: example}
    volumes: ["db-data:/var/lib/postgresql/data", "./conf:/etc/postgresql:ro"]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 5s, start_period: 5m}
    deploy: {placement: {constraints: [node.labels.disk == ssd]}}
  # Commits transactions that keep the total equal to the number of orders.
  web:
    image: postgres:1
    entrypoint:
      - bash
      - -c
      - |
        while sleep 1; do
          psql -qAt >/dev/null <<<'WITH added AS (INSERT INTO orders DEFAULT VALUES) UPDATE total SET orders = orders + 1 \watch 0.05'
        done
    init: true
    environment: {PGHOST: db, PGUSER: postgres, PGPASSWORD: example, PGCONNECT_TIMEOUT: 10}
    volumes: ["uploads:/uploads"]
    x-allow-exec: true
  cache:
    image: postgres:1
    entrypoint: [sleep, infinity]
    init: true
    volumes: ["cache:/cache"]
volumes:
  db-data:
    x-backup: {repository: "s3:https://192.0.2.1:8333/backups/db", secret: backup, schedule: "* * * * *", keep: 1h}
  uploads:
    x-size: 64m
    x-backup: {repository: "s3:https://192.0.2.1:8333/backups/uploads", secret: backup, schedule: "0 3 1 1 *"}
  cache: {x-size: 16m}
secrets:
  backup: {file: ./backup.env}
