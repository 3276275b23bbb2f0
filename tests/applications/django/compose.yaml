x-application: &application
  image: ${IMAGE}
  environment:
    DATABASE_HOST: db
    DATABASE_PASSWORD: example

services:
  db:
    image: postgres:1
    command: postgres -c listen_addresses=* -c jit=off
    restart: always
    environment:
      POSTGRES_PASSWORD: example
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 10s, start_period: 5m}

  migrate:
    <<: *application
    command: python3 manage.py migrate
    depends_on:
      db: {condition: service_healthy}

  web:
    <<: *application
    ports: ["${PORT}:8000"]
    depends_on:
      db: {condition: service_healthy}
      migrate: {condition: service_completed_successfully}
    healthcheck: {test: "curl -fsS http://localhost:8000/health", interval: 2s, start_period: 15s}
    deploy:
      replicas: 2
      update_config: {order: "${UPDATE_ORDER}", monitor: 1s}

volumes:
  data:
