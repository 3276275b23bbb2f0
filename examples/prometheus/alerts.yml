# Prometheus alert rules for Bulkhead. docs/how-to/monitor-a-cluster.md explains how to load them.
#
# The rules expect the target labels `node` and `role`, and one job for each cluster, whose name starts with "bulkhead".
# A compromised worker can report any metric, but cannot change those labels. Every selector therefore names a role,
# and an alert that depends on a worker's metrics names that worker.
groups:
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
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadunreachable

      - alert: BulkheadQuorumLost
        expr: max by (job) (bulkhead_manager_has_quorum{role="manager"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The cluster has no quorum. Tasks keep running, but nothing can be changed or rescheduled.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadquorumlost

      - alert: BulkheadManagerHasNoLeader
        expr: |
          max by (job, node) (bulkhead_manager_has_quorum{role="manager"}) == 0
          and on (job) bulkhead_manager_has_quorum{role="manager"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Manager {{ $labels.node }} cannot reach the leader.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadmanagerhasnoleader

      - alert: BulkheadManagerDown
        expr: |
          max by (job, node) (up{job=~"bulkhead.*", role="manager"}) == 0
          and on (job) up{role="manager"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Manager {{ $labels.node }} is down.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadmanagerdown

      # A cluster with a single manager never tolerates a failure, so it is excluded.
      - alert: BulkheadNoFailureTolerance
        expr: |
          max by (job) (
            bulkhead_manager_failure_tolerance{role="manager"}
            and on (job, instance) bulkhead_manager_has_quorum{role="manager"} == 1
            and on (job, instance) bulkhead_raft_voters{role="manager"} > 1
          ) == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The cluster loses its quorum if one more manager fails.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadnofailuretolerance

      - alert: BulkheadFrequentElections
        expr: max by (job) (increase(bulkhead_raft_leader_changes_total{role="manager"}[15m])) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader has changed more than 4 times in 15 minutes.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadfrequentelections

      - alert: BulkheadSlowFsync
        expr: |
          histogram_quantile(
            0.99, sum by (job, node, le) (rate(bulkhead_raft_fsync_duration_seconds_bucket{role="manager"}[5m]))
          ) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The 99th percentile of fsync on manager {{ $labels.node }} is above 250 ms.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadslowfsync

  - name: bulkhead-nodes
    rules:
      - record: node:bulkhead_disk_available:ratio
        expr: |
          min by (job, node, role) (
            bulkhead_manager_disk_available_bytes{role="manager"} / bulkhead_manager_disk_capacity_bytes{role="manager"}
            or 1 - bulkhead_node_disk_used_bytes{role="worker"} / bulkhead_node_disk_capacity_bytes{role="worker"}
          )

      # Workers are scraped through the managers, so their state is unknown without a quorum.
      - alert: BulkheadWorkerDown
        expr: |
          max by (job, node) (up{job=~"bulkhead.*", role="worker"}) == 0
          and on (job) bulkhead_manager_has_quorum{role="manager"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.node }} is down.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadworkerdown

      - alert: BulkheadNodesNotReady
        expr: |
          min by (job, node_role, state) (
            bulkhead_nodes{role="manager", state="not-ready"}
            or bulkhead_nodes{role="manager", node_role="standby", state="down"}
          ) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A {{ $labels.node_role }} is in the state {{ $labels.state }}.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadnodesnotready

      - alert: BulkheadProxyDown
        expr: min by (job, node) (bulkhead_worker_proxy_up{role="worker"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The proxy of worker {{ $labels.node }} is down, so its tasks have no network.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadproxydown

      - alert: BulkheadDiskFilling
        expr: |
          node:bulkhead_disk_available:ratio{role=~"manager|worker"} < 0.3
          and predict_linear(node:bulkhead_disk_available:ratio{role=~"manager|worker"}[6h], 24 * 3600) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: At its current rate, the disk of {{ $labels.role }} {{ $labels.node }} is full within a day.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheaddiskfilling

      - alert: BulkheadDiskAlmostFull
        expr: node:bulkhead_disk_available:ratio{role=~"manager|worker"} < 0.1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Less than 10% of the disk of {{ $labels.role }} {{ $labels.node }} is available.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheaddiskalmostfull

  - name: bulkhead-security
    rules:
      # A node renews its certificate while at least 20% of the validity remains.
      - alert: BulkheadNodeCertificateExpiring
        expr: |
          max by (job, node_role) (bulkhead_node_certificate_expiry_timestamp_seconds{role="manager"}) - time()
          < on (job) group_left () 0.1 * min by (job) (bulkhead_node_certificate_validity_seconds{role="manager"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A {{ $labels.node_role }} has not renewed its certificate in time.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadnodecertificateexpiring

      - alert: BulkheadRootCertificateExpiring
        expr: max by (job) (bulkhead_root_certificate_expiry_timestamp_seconds{role="manager"}) - time() < 90 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The root CA expires within 90 days.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadrootcertificateexpiring

      - alert: BulkheadRootRotationStuck
        expr: time() - (min by (job) (bulkhead_root_rotation_start_timestamp_seconds{role="manager"}) > 0) > 2 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A root CA rotation has been running for more than 2 hours.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadrootrotationstuck

      # The roles `timestamp` and `snapshot` are valid for a week at most, and the managers renew them.
      - alert: BulkheadSignatureExpiring
        expr: |
          max by (job, trust_role) (
            bulkhead_trust_metadata_expiry_timestamp_seconds{role="manager", trust_role!~"timestamp|snapshot"}
          ) - time() < 21 * 86400
          or max by (job, trust_role) (bulkhead_trust_metadata_expiry_timestamp_seconds{role="manager"}) - time() < 12 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The signature of the TUF role {{ $labels.trust_role }} expires soon.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadsignatureexpiring

      - alert: BulkheadBackupTooOld
        expr: time() - max by (job) (bulkhead_backup_last_success_timestamp_seconds{role="manager"}) > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: No backup was created in the last 2 days.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadbackuptooold

      - alert: BulkheadRequestsDenied
        expr: sum by (job, caller) (rate(bulkhead_api_denials_total{role="manager"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The managers keep denying requests from callers of the class {{ $labels.caller }}.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadrequestsdenied

      - alert: BulkheadTrafficDenied
        expr: sum by (job, node, source, destination) (rate(bulkhead_proxy_denied_total{role="worker"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.node }} keeps denying traffic from {{ $labels.source }} to {{ $labels.destination }}.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadtrafficdenied

  - name: bulkhead-services
    rules:
      - alert: BulkheadServiceBelowReplicas
        expr: |
          min by (job, service) (
            bulkhead_service_replicas_desired{role="manager"} - bulkhead_service_replicas_running{role="manager"}
            and on (job, instance) bulkhead_manager_has_quorum{role="manager"} == 1
          ) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Service {{ $labels.service }} runs fewer replicas than it should.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadservicebelowreplicas

      - alert: BulkheadUpdatePaused
        expr: |
          max by (job, service) (
            bulkhead_service_update_paused{role="manager"}
            and on (job, instance) bulkhead_manager_has_quorum{role="manager"} == 1
          ) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The update of service {{ $labels.service }} has failed and is paused.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadupdatepaused

      # The restarts must continue, so that many replicas that restart once do not count as a crash loop.
      - alert: BulkheadServiceCrashLooping
        expr: |
          max by (job, service) (delta(bulkhead_service_restarts{role="manager"}[15m])) > 3
          and max by (job, service) (delta(bulkhead_service_restarts{role="manager"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The tasks of service {{ $labels.service }} keep exiting.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadservicecrashlooping

      - alert: BulkheadOutOfMemory
        expr: sum by (job, node, service) (increase(bulkhead_service_oom_kills_total{role="worker"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: A process of service {{ $labels.service }} on worker {{ $labels.node }} ran out of memory.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadoutofmemory

      - alert: BulkheadServiceErrors
        expr: |
          sum by (job, node, destination) (rate(bulkhead_proxy_http_requests_total{role="worker", code=~"5xx|error"}[5m]))
          / sum by (job, node, destination) (rate(bulkhead_proxy_http_requests_total{role="worker"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 5% of the HTTP requests to {{ $labels.destination }} on worker {{ $labels.node }} fail.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadserviceerrors

      - alert: BulkheadApiErrors
        expr: |
          sum by (job, node) (rate(bulkhead_api_requests_total{role="manager", method!~"Raft/.*", code=~"Internal|Unknown|DataLoss|Unavailable"}[5m]))
          / sum by (job, node) (rate(bulkhead_api_requests_total{role="manager", method!~"Raft/.*"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 5% of the API requests to manager {{ $labels.node }} fail.
          runbook_url: docs/how-to/respond-to-alerts.md#bulkheadapierrors
