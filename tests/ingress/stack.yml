services:
  web:
    image: app:1
    command: python3 /app/${PROGRAM:-web}.py
    restart: always
    environment:
      NAME: ${STACK}${VERSION:-}
    x-ingress:
      - {host: "${STACK}.example.com", port: 8080, protocol: "${PROTOCOL:-http}"}
    healthcheck:
      test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/${HEALTH_PORT:-8080}"]
      start_interval: 200ms
      start_period: 10m
    deploy:
      replicas: ${REPLICAS:-2}
      placement:
        constraints: ["node.labels.name ${CONSTRAINT}"]
      update_config:
        order: ${ORDER:-start-first}
        monitor: 1s
