global:
  evaluation_interval: 15s

rule_files: [alerts.yml]

# The output of: bulkhead metrics config --exporter exporter:9743 --bearer-token-file /run/secrets/bearer-token
scrape_configs:
  - job_name: bulkhead
    scrape_interval: 15s
    http_sd_configs:
      - url: "https://exporter:9743/targets"
        refresh_interval: 15s
        authorization:
          type: Bearer
          credentials_file: "/run/secrets/bearer-token"
        tls_config:
          ca_file: "/run/secrets/bearer-token.crt"
          server_name: bulkhead-exporter
    scheme: https
    tls_config:
      ca_file: "/run/secrets/bearer-token.crt"
      server_name: bulkhead-exporter
    authorization:
      type: Bearer
      credentials_file: "/run/secrets/bearer-token"
    # Keep the following settings. Without them, a compromised worker could pose as another node, forge
    # `up` and `ALERTS`, or send any number of series.
    honor_labels: false
    honor_timestamps: false
    sample_limit: 50000
    label_limit: 16
    label_value_length_limit: 512
    metric_relabel_configs:
      - source_labels: [__name__]
        regex: (bulkhead|process)_.+
        action: keep
