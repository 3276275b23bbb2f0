# Prometheus alert rules for Bulkhead. docs/how-to/monitor-a-cluster.md explains how to load them.
#
# The rules expect the target labels `node` and `role`, and one job for each cluster, whose name starts with "bulkhead".
# A compromised worker can report any metric, but cannot change those labels. Every selector therefore names a role,
# and an alert that depends on a worker's metrics names that worker.
#
# The managers decide what is healthy, and the first rule alerts on all of their conditions. The other rules cover what a
# manager cannot know: whether Prometheus reaches the daemons, trends over time, and the metrics of workers.
#
# Prometheus serves the runbooks: write `bulkhead metrics runbooks` to runbooks.html in its --web.user-assets directory.
groups:
  - name: bulkhead-conditions
    rules:
      # The severity is the condition's own. The view of a manager without a quorum may be outdated.
      - alert: BulkheadCondition
        expr: |
          max by (job, code, severity, kind, name) (
            bulkhead_condition{role="manager", severity=~"warning|critical"}
            and on (job, instance) bulkhead_manager_has_quorum{role="manager"} == 1
          )
        for: 2m
        annotations:
          summary: "{{ $labels.code }}: {{ $labels.kind }}{{ with $labels.name }} {{ . }}{{ end }}. `bulkhead status` shows the cause."
          runbook_url: "{{ $externalURL }}/user/runbooks.html#{{ $labels.code | toLower }}"

      # Workers are scraped through the managers, so their state is unknown without a quorum.
      - alert: BulkheadScrapeFailing
        expr: |
          max by (job, node, role) (up{job=~"bulkhead.*", role=~"manager|worker"}) == 0
          and on (job) bulkhead_manager_has_quorum{role="manager"} == 1
          unless on (job, node) label_replace(
            bulkhead_condition{role="manager", code=~"ManagerUnreachable|NodeDown|NodeNotReady"}, "node", "$1", "name", "(.*)"
          )
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.role }} {{ $labels.node }}, although the managers consider it healthy.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadscrapefailing"

  - name: bulkhead-consensus
    rules:
      - alert: BulkheadUnreachable
        expr: |
          max by (job) (up{job=~"bulkhead.*", role="manager"}) == 0
          or max(absent(up{job=~"bulkhead.*", role="manager"}))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus reaches no manager. The exporter or all managers are down.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadunreachable"

      - alert: BulkheadQuorumLost
        expr: max by (job) (bulkhead_manager_has_quorum{role="manager"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The cluster has no quorum. Tasks keep running, but nothing can be changed or rescheduled.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadquorumlost"

      - alert: BulkheadManagerHasNoLeader
        expr: |
          max by (job, node) (bulkhead_manager_has_quorum{role="manager"}) == 0
          and on (job) bulkhead_manager_has_quorum{role="manager"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Manager {{ $labels.node }} cannot reach the leader.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadmanagerhasnoleader"

      - alert: BulkheadFrequentElections
        expr: max by (job) (increase(bulkhead_raft_leader_changes_total{role="manager"}[15m])) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader has changed more than 4 times in 15 minutes.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadfrequentelections"

      - alert: BulkheadSlowFsync
        expr: |
          histogram_quantile(
            0.99, sum by (job, node, le) (rate(bulkhead_raft_fsync_duration_seconds_bucket{role="manager"}[5m]))
          ) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The 99th percentile of fsync on manager {{ $labels.node }} is above 250 ms.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadslowfsync"

  - name: bulkhead-nodes
    rules:
      - record: node:bulkhead_disk_available:ratio
        expr: |
          min by (job, node, role) (
            bulkhead_manager_disk_available_bytes{role="manager"} / bulkhead_manager_disk_capacity_bytes{role="manager"}
            or 1 - bulkhead_node_disk_used_bytes{role="worker"} / bulkhead_node_disk_capacity_bytes{role="worker"}
          )

      - alert: BulkheadProxyDown
        expr: min by (job, node) (bulkhead_worker_proxy_up{role="worker"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The proxy of worker {{ $labels.node }} is down, so its tasks have no network.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadproxydown"

      - alert: BulkheadDiskFilling
        expr: |
          node:bulkhead_disk_available:ratio{role=~"manager|worker"} < 0.3
          and predict_linear(node:bulkhead_disk_available:ratio{role=~"manager|worker"}[6h], 24 * 3600) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: At its current rate, the disk of {{ $labels.role }} {{ $labels.node }} is full within a day.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheaddiskfilling"

      - alert: BulkheadDiskAlmostFull
        expr: node:bulkhead_disk_available:ratio{role=~"manager|worker"} < 0.1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Less than 10% of the disk of {{ $labels.role }} {{ $labels.node }} is available.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheaddiskalmostfull"

  - name: bulkhead-security
    rules:
      - alert: BulkheadRequestsDenied
        expr: sum by (job, caller) (rate(bulkhead_api_denials_total{role="manager"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The managers keep denying requests from callers of the class {{ $labels.caller }}.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadrequestsdenied"

      - alert: BulkheadTrafficDenied
        expr: sum by (job, node, source, destination) (rate(bulkhead_proxy_denied_total{role="worker"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.node }} keeps denying traffic from {{ $labels.source }} to {{ $labels.destination }}.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadtrafficdenied"

  - name: bulkhead-services
    rules:
      # If a service's first task on a node is killed before the next scrape, the counter starts at 1, which is no increase.
      - alert: BulkheadOutOfMemory
        expr: |
          sum by (job, node, service) (
            increase(bulkhead_service_oom_kills_total{role="worker"}[15m]) > 0
            or max_over_time((
              bulkhead_service_oom_kills_total{role="worker"} > 0
              unless bulkhead_service_oom_kills_total{role="worker"} offset 1m
              and on (job, instance) up{role="worker"} offset 1m == 1
            )[15m:30s])
          )
        labels: {severity: warning}
        annotations:
          summary: A process of service {{ $labels.service }} on worker {{ $labels.node }} ran out of memory.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadoutofmemory"

      - alert: BulkheadServiceErrors
        expr: |
          sum by (job, node, destination) (rate(bulkhead_proxy_http_requests_total{role="worker", code=~"5xx|error"}[5m]))
          / sum by (job, node, destination) (rate(bulkhead_proxy_http_requests_total{role="worker"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 5% of the HTTP requests to {{ $labels.destination }} on worker {{ $labels.node }} fail.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadserviceerrors"

      - alert: BulkheadRouteErrors
        expr: |
          sum by (job, node, route, service) (rate(bulkhead_route_requests_total{role="worker", code=~"5.."}[5m]))
          / sum by (job, node, route, service) (rate(bulkhead_route_requests_total{role="worker"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 5% of the requests to {{ $labels.route }} on worker {{ $labels.node }} fail.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadrouteerrors"

      - alert: BulkheadApiErrors
        expr: |
          sum by (job, node) (rate(bulkhead_api_requests_total{role="manager", method!~"Raft/.*", code=~"Internal|Unknown|DataLoss|Unavailable"}[5m]))
          / sum by (job, node) (rate(bulkhead_api_requests_total{role="manager", method!~"Raft/.*"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 5% of the API requests to manager {{ $labels.node }} fail.
          runbook_url: "{{ $externalURL }}/user/runbooks.html#bulkheadapierrors"
