# Prometheus with Bulkhead's alert rules, and the exporter through which it scrapes all nodes.
# docs/how-to/monitor-a-cluster.md has the commands that create the image, the secrets and the grant.
services:
  exporter:
    image: bulkhead:1
    command:
      - metrics
      - serve
      # Only this stack can connect.
      - --listen=0.0.0.0:9743
      - --login-token-file=/run/secrets/login-token
      - --bearer-token-file=/run/secrets/bearer-token
    # The volume holds the private key that the exporter generates when it first logs in.
    environment: {XDG_CONFIG_HOME: /config}
    volumes: ["credential:/config"]
    secrets: [login-token, bearer-token]
    x-egress: ["${MANAGER_NETWORK:?set it to the network of the managers, such as 192.0.2.0/24}:7443"]
    restart: always

  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v2.53.0}
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --web.user-assets=/etc/prometheus/assets
      - --web.external-url=http://127.0.0.1:9090
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: alerts, target: /etc/prometheus/alerts.yml}
      - {source: runbooks, target: /etc/prometheus/assets/runbooks.html}
    volumes: ["data:/prometheus"]
    secrets: [bearer-token, {source: certificate, target: bearer-token.crt}]
    # Prometheus has no authentication, so only the workers' own hosts can reach it, for example through SSH.
    ports: ["127.0.0.1:9090:9090"]
    restart: always

configs:
  prometheus: {file: prometheus.yml}
  alerts: {file: alerts.yml}
  runbooks: {environment: RUNBOOKS}

secrets:
  login-token: {environment: LOGIN_TOKEN}
  bearer-token: {environment: BEARER_TOKEN}
  certificate: {environment: CERTIFICATE}

volumes:
  credential:
  data:
