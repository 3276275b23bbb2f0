# Unit tests of the alert rules, for `promtool test rules`. Each case has series for which the alert fires, and similar ones
# for which it does not. The job "bulkhead-b" is a second cluster.
rule_files: [../../examples/prometheus/alerts.yml]
evaluation_interval: 1m

tests:
  - name: one manager goes down, and then all
    interval: 1m
    input_series:
      - series: 'up{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 1x4 0x20
      - series: 'up{job="bulkhead", instance="m2", node="m2", role="manager"}'
        values: 1x14 0x10
    alert_rule_test:
      - {alertname: BulkheadManagerDown, eval_time: 5m, exp_alerts: []}
      - alertname: BulkheadManagerDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: m1, severity: warning}
            exp_annotations:
              summary: Manager m1 is down.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadmanagerdown
      - {alertname: BulkheadUnreachable, eval_time: 14m, exp_alerts: []}
      - alertname: BulkheadUnreachable
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: bulkhead, severity: critical}
            exp_annotations:
              summary: Prometheus reaches no manager. The exporter or all managers are down.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadunreachable
      - {alertname: BulkheadManagerDown, eval_time: 16m, exp_alerts: []}

  - name: service discovery returns no manager
    interval: 1m
    input_series:
      - series: 'up{job="bulkhead", instance="w1", node="w1", role="worker"}'
        values: 1x5
    alert_rule_test:
      - alertname: BulkheadUnreachable
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus reaches no manager. The exporter or all managers are down.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadunreachable

  - name: one manager loses the leader, and then all
    interval: 1m
    input_series:
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 1x4 0x20
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="m2", node="m2", role="manager"}'
        values: 1x14 0x10
      - series: 'bulkhead_manager_has_quorum{job="bulkhead-b", instance="m1", node="m1", role="manager"}'
        values: 1x25
    alert_rule_test:
      - alertname: BulkheadManagerHasNoLeader
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: m1, severity: warning}
            exp_annotations:
              summary: Manager m1 cannot reach the leader.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadmanagerhasnoleader
      - {alertname: BulkheadQuorumLost, eval_time: 14m, exp_alerts: []}
      - alertname: BulkheadQuorumLost
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: bulkhead, severity: critical}
            exp_annotations:
              summary: The cluster has no quorum. Tasks keep running, but nothing can be changed or rescheduled.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadquorumlost
      - {alertname: BulkheadManagerHasNoLeader, eval_time: 16m, exp_alerts: []}

  - name: a worker that reports a manager's metrics neither hides nor raises an alert
    interval: 1m
    input_series:
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 0x30
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="w1", node="w1", role="worker", exported_role="manager"}'
        values: 1x30
      - series: 'bulkhead_manager_has_quorum{job="bulkhead-b", instance="m1", node="m1", role="manager"}'
        values: 1x30
      - series: 'bulkhead_manager_has_quorum{job="bulkhead-b", instance="w1", node="w1", role="worker"}'
        values: 0x30
      - series: 'bulkhead_manager_disk_available_bytes{job="bulkhead-b", instance="w1", node="w1", role="worker"}'
        values: 0x30
      - series: 'bulkhead_manager_disk_capacity_bytes{job="bulkhead-b", instance="w1", node="w1", role="worker"}'
        values: 100x30
    alert_rule_test:
      - alertname: BulkheadQuorumLost
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: bulkhead, severity: critical}
            exp_annotations:
              summary: The cluster has no quorum. Tasks keep running, but nothing can be changed or rescheduled.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadquorumlost
      - {alertname: BulkheadManagerHasNoLeader, eval_time: 30m, exp_alerts: []}
      - {alertname: BulkheadDiskAlmostFull, eval_time: 30m, exp_alerts: []}

  - name: three managers lose their failure tolerance, and a single manager never has any
    interval: 1m
    input_series:
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 1x20
      - series: 'bulkhead_manager_failure_tolerance{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 1x4 0x20
      - series: 'bulkhead_raft_voters{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 3x20
      - series: 'bulkhead_manager_has_quorum{job="bulkhead-b", instance="m1", node="m1", role="manager"}'
        values: 1x20
      - series: 'bulkhead_manager_failure_tolerance{job="bulkhead-b", instance="m1", node="m1", role="manager"}'
        values: 0x20
      - series: 'bulkhead_raft_voters{job="bulkhead-b", instance="m1", node="m1", role="manager"}'
        values: 1x20
    alert_rule_test:
      - {alertname: BulkheadNoFailureTolerance, eval_time: 14m, exp_alerts: []}
      - alertname: BulkheadNoFailureTolerance
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: bulkhead, severity: critical}
            exp_annotations:
              summary: The cluster loses its quorum if one more manager fails.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadnofailuretolerance

  - name: the leader changes every minute
    interval: 1m
    input_series:
      - series: 'bulkhead_raft_leader_changes_total{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 0+1x20
      - series: 'bulkhead_raft_leader_changes_total{job="bulkhead-b", instance="m1", node="m1", role="manager"}'
        values: 0x9 1 2 3x10
    alert_rule_test:
      - alertname: BulkheadFrequentElections
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: bulkhead, severity: warning}
            exp_annotations:
              summary: The leader has changed more than 4 times in 15 minutes.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadfrequentelections

  - name: one manager has a slow disk
    interval: 1m
    input_series:
      - series: 'bulkhead_raft_fsync_duration_seconds_bucket{job="bulkhead", instance="m1", node="m1", role="manager", le="0.1"}'
        values: 0+90x20
      - series: 'bulkhead_raft_fsync_duration_seconds_bucket{job="bulkhead", instance="m1", node="m1", role="manager", le="1"}'
        values: 0+100x20
      - series: 'bulkhead_raft_fsync_duration_seconds_bucket{job="bulkhead", instance="m1", node="m1", role="manager", le="+Inf"}'
        values: 0+100x20
      - series: 'bulkhead_raft_fsync_duration_seconds_bucket{job="bulkhead", instance="m2", node="m2", role="manager", le="0.1"}'
        values: 0+100x20
      - series: 'bulkhead_raft_fsync_duration_seconds_bucket{job="bulkhead", instance="m2", node="m2", role="manager", le="1"}'
        values: 0+100x20
      - series: 'bulkhead_raft_fsync_duration_seconds_bucket{job="bulkhead", instance="m2", node="m2", role="manager", le="+Inf"}'
        values: 0+100x20
    alert_rule_test:
      - alertname: BulkheadSlowFsync
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: m1, severity: warning}
            exp_annotations:
              summary: The 99th percentile of fsync on manager m1 is above 250 ms.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadslowfsync

  - name: a worker is down while the cluster has a quorum
    interval: 1m
    input_series:
      - series: 'up{job="bulkhead", instance="w1", node="w1", role="worker"}'
        values: 0x20
      - series: 'up{job="bulkhead", instance="w2", node="w2", role="worker"}'
        values: 1x20
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 1x9 0x10
    alert_rule_test:
      - alertname: BulkheadWorkerDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, severity: warning}
            exp_annotations:
              summary: Worker w1 is down.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadworkerdown
      - {alertname: BulkheadWorkerDown, eval_time: 20m, exp_alerts: []}

  - name: a worker is not ready, and a standby is down
    interval: 1m
    input_series:
      - series: 'bulkhead_nodes{job="bulkhead", instance="m1", node="m1", role="manager", node_role="worker", state="not-ready"}'
        values: 1x10
      - series: 'bulkhead_nodes{job="bulkhead", instance="m1", node="m1", role="manager", node_role="standby", state="down"}'
        values: 1x10
      - series: 'bulkhead_nodes{job="bulkhead", instance="m1", node="m1", role="manager", node_role="worker", state="ready"}'
        values: 5x10
    alert_rule_test:
      - alertname: BulkheadNodesNotReady
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: bulkhead, node_role: worker, state: not-ready, severity: warning}
            exp_annotations:
              summary: A worker is in the state not-ready.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadnodesnotready
          - exp_labels: {job: bulkhead, node_role: standby, state: down, severity: warning}
            exp_annotations:
              summary: A standby is in the state down.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadnodesnotready

  - name: a proxy is down
    interval: 1m
    input_series:
      - series: 'bulkhead_worker_proxy_up{job="bulkhead", instance="w1", node="w1", role="worker"}'
        values: 0x5
      - series: 'bulkhead_worker_proxy_up{job="bulkhead", instance="w2", node="w2", role="worker"}'
        values: 1x5
    alert_rule_test:
      - alertname: BulkheadProxyDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, severity: critical}
            exp_annotations:
              summary: The proxy of worker w1 is down, so its tasks have no network.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadproxydown

  - name: disks fill up
    interval: 1m
    input_series:
      - series: 'bulkhead_manager_disk_available_bytes{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 50x120
      - series: 'bulkhead_manager_disk_capacity_bytes{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 1000x120
      - series: 'bulkhead_node_disk_used_bytes{job="bulkhead", instance="w1", node="w1", role="worker"}'
        values: 750+1x180
      - series: 'bulkhead_node_disk_capacity_bytes{job="bulkhead", instance="w1", node="w1", role="worker"}'
        values: 1000x180
      - series: 'bulkhead_node_disk_used_bytes{job="bulkhead", instance="w2", node="w2", role="worker"}'
        values: 800x180
      - series: 'bulkhead_node_disk_capacity_bytes{job="bulkhead", instance="w2", node="w2", role="worker"}'
        values: 1000x180
    alert_rule_test:
      - alertname: BulkheadDiskAlmostFull
        eval_time: 2h
        exp_alerts:
          - exp_labels: {job: bulkhead, node: m1, role: manager, severity: critical}
            exp_annotations:
              summary: Less than 10% of the disk of manager m1 is available.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheaddiskalmostfull
      - alertname: BulkheadDiskFilling
        eval_time: 2h
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, role: worker, severity: warning}
            exp_annotations:
              summary: At its current rate, the disk of worker w1 is full within a day.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheaddiskfilling
      - alertname: BulkheadDiskAlmostFull
        eval_time: 3h
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, role: worker, severity: critical}
            exp_annotations:
              summary: Less than 10% of the disk of worker w1 is available.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheaddiskalmostfull

  - name: certificates near their expiry
    interval: 1m
    input_series:
      - series: 'bulkhead_node_certificate_validity_seconds{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 86400x10
      - series: 'bulkhead_node_certificate_expiry_timestamp_seconds{job="bulkhead", instance="m1", node="m1", role="manager", node_role="worker"}'
        values: 8000x10
      - series: 'bulkhead_node_certificate_expiry_timestamp_seconds{job="bulkhead", instance="m1", node="m1", role="manager", node_role="manager"}'
        values: 18000x10
      - series: 'bulkhead_root_certificate_expiry_timestamp_seconds{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 7000000x10
      - series: 'bulkhead_root_certificate_expiry_timestamp_seconds{job="bulkhead-b", instance="m1", node="m1", role="manager"}'
        values: 8000000x10
    alert_rule_test:
      - alertname: BulkheadNodeCertificateExpiring
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: bulkhead, node_role: worker, severity: warning}
            exp_annotations:
              summary: A worker has not renewed its certificate in time.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadnodecertificateexpiring
      - alertname: BulkheadRootCertificateExpiring
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: bulkhead, severity: warning}
            exp_annotations:
              summary: The root CA expires within 90 days.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadrootcertificateexpiring

  - name: a root rotation does not end
    interval: 1m
    input_series:
      - series: 'bulkhead_root_rotation_start_timestamp_seconds{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 60x130
      - series: 'bulkhead_root_rotation_start_timestamp_seconds{job="bulkhead-b", instance="m1", node="m1", role="manager"}'
        values: 0x130
    alert_rule_test:
      - {alertname: BulkheadRootRotationStuck, eval_time: 2h, exp_alerts: []}
      - alertname: BulkheadRootRotationStuck
        eval_time: 130m
        exp_alerts:
          - exp_labels: {job: bulkhead, severity: warning}
            exp_annotations:
              summary: A root CA rotation has been running for more than 2 hours.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadrootrotationstuck

  - name: signatures near their expiry
    interval: 1m
    input_series:
      - series: 'bulkhead_trust_metadata_expiry_timestamp_seconds{job="bulkhead", instance="m1", node="m1", role="manager", trust_role="cluster"}'
        values: 1700000x10
      - series: 'bulkhead_trust_metadata_expiry_timestamp_seconds{job="bulkhead", instance="m1", node="m1", role="manager", trust_role="targets"}'
        values: 2000000x10
      - series: 'bulkhead_trust_metadata_expiry_timestamp_seconds{job="bulkhead", instance="m1", node="m1", role="manager", trust_role="snapshot"}'
        values: 500000x10
      - series: 'bulkhead_trust_metadata_expiry_timestamp_seconds{job="bulkhead", instance="m1", node="m1", role="manager", trust_role="timestamp"}'
        values: 40000x10
    alert_rule_test:
      - alertname: BulkheadSignatureExpiring
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: bulkhead, trust_role: cluster, severity: warning}
            exp_annotations:
              summary: The signature of the TUF role cluster expires soon.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadsignatureexpiring
          - exp_labels: {job: bulkhead, trust_role: timestamp, severity: warning}
            exp_annotations:
              summary: The signature of the TUF role timestamp expires soon.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadsignatureexpiring

  - name: the last backup is three days or one day old
    interval: 1m
    input_series:
      - series: 'bulkhead_backup_last_success_timestamp_seconds{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: '-259200x60'
      - series: 'bulkhead_backup_last_success_timestamp_seconds{job="bulkhead-b", instance="m1", node="m1", role="manager"}'
        values: '-86400x60'
    alert_rule_test:
      - alertname: BulkheadBackupTooOld
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: bulkhead, severity: warning}
            exp_annotations:
              summary: No backup was created in the last 2 days.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadbackuptooold

  - name: requests and traffic are denied
    interval: 1m
    input_series:
      - series: 'bulkhead_api_denials_total{job="bulkhead", instance="m1", node="m1", role="manager", caller="user"}'
        values: 0+10x20
      - series: 'bulkhead_api_denials_total{job="bulkhead", instance="m1", node="m1", role="manager", caller="anonymous"}'
        values: 0+1x20
      - series: 'bulkhead_proxy_denied_total{job="bulkhead", instance="w1", node="w1", role="worker", source="web", destination="db"}'
        values: 0+10x20
      - series: 'bulkhead_proxy_denied_total{job="bulkhead", instance="w1", node="w1", role="worker", source="web", destination="api"}'
        values: 7x20
    alert_rule_test:
      - alertname: BulkheadRequestsDenied
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: bulkhead, caller: user, severity: warning}
            exp_annotations:
              summary: The managers keep denying requests from callers of the class user.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadrequestsdenied
      - alertname: BulkheadTrafficDenied
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, source: web, destination: db, severity: warning}
            exp_annotations:
              summary: Worker w1 keeps denying traffic from web to db.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadtrafficdenied

  - name: a service lacks a replica, and an isolated manager's outdated view is ignored
    interval: 1m
    input_series:
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 1x10
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="m2", node="m2", role="manager"}'
        values: 0x10
      - series: 'bulkhead_service_replicas_desired{job="bulkhead", instance="m1", node="m1", role="manager", service="web"}'
        values: 3x10
      - series: 'bulkhead_service_replicas_running{job="bulkhead", instance="m1", node="m1", role="manager", service="web"}'
        values: 2x10
      - series: 'bulkhead_service_replicas_desired{job="bulkhead", instance="m2", node="m2", role="manager", service="web"}'
        values: 3x10
      - series: 'bulkhead_service_replicas_running{job="bulkhead", instance="m2", node="m2", role="manager", service="web"}'
        values: 3x10
      - series: 'bulkhead_service_replicas_desired{job="bulkhead", instance="m1", node="m1", role="manager", service="db"}'
        values: 1x10
      - series: 'bulkhead_service_replicas_running{job="bulkhead", instance="m1", node="m1", role="manager", service="db"}'
        values: 1x10
      - series: 'bulkhead_service_update_paused{job="bulkhead", instance="m1", node="m1", role="manager", service="web"}'
        values: 1x10
      - series: 'bulkhead_service_update_paused{job="bulkhead", instance="m2", node="m2", role="manager", service="db"}'
        values: 1x10
    alert_rule_test:
      - alertname: BulkheadServiceBelowReplicas
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: bulkhead, service: web, severity: warning}
            exp_annotations:
              summary: Service web runs fewer replicas than it should.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadservicebelowreplicas
      - alertname: BulkheadUpdatePaused
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: bulkhead, service: web, severity: warning}
            exp_annotations:
              summary: The update of service web has failed and is paused.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadupdatepaused

  - name: one service keeps restarting, and the replicas of another restart once
    interval: 1m
    input_series:
      - series: 'bulkhead_service_restarts{job="bulkhead", instance="m1", node="m1", role="manager", service="web"}'
        values: 0+1x20
      - series: 'bulkhead_service_restarts{job="bulkhead", instance="m1", node="m1", role="manager", service="db"}'
        values: 0x5 50x15
    alert_rule_test:
      - alertname: BulkheadServiceCrashLooping
        eval_time: 18m
        exp_alerts:
          - exp_labels: {job: bulkhead, service: web, severity: warning}
            exp_annotations:
              summary: The tasks of service web keep exiting.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadservicecrashlooping

  - name: a process runs out of memory
    interval: 1m
    input_series:
      - series: 'bulkhead_service_oom_kills_total{job="bulkhead", instance="w1", node="w1", role="worker", service="web", severity="critical"}'
        values: 0x4 1x30
      - series: 'bulkhead_service_oom_kills_total{job="bulkhead", instance="w1", node="w1", role="worker", service="db"}'
        values: 2x30
    alert_rule_test:
      - alertname: BulkheadOutOfMemory
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, service: web, severity: warning}
            exp_annotations:
              summary: A process of service web on worker w1 ran out of memory.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadoutofmemory
      - {alertname: BulkheadOutOfMemory, eval_time: 30m, exp_alerts: []}

  - name: requests fail
    interval: 1m
    input_series:
      - series: 'bulkhead_proxy_http_requests_total{job="bulkhead", instance="w1", node="w1", role="worker", destination="web", code="2xx"}'
        values: 0+90x20
      - series: 'bulkhead_proxy_http_requests_total{job="bulkhead", instance="w1", node="w1", role="worker", destination="web", code="5xx"}'
        values: 0+10x20
      - series: 'bulkhead_proxy_http_requests_total{job="bulkhead", instance="w1", node="w1", role="worker", destination="api", code="2xx"}'
        values: 0+99x20
      - series: 'bulkhead_proxy_http_requests_total{job="bulkhead", instance="w1", node="w1", role="worker", destination="api", code="5xx"}'
        values: 0+1x20
      - series: 'bulkhead_api_requests_total{job="bulkhead", instance="m1", node="m1", role="manager", method="Control/Watch", code="OK"}'
        values: 0+90x20
      - series: 'bulkhead_api_requests_total{job="bulkhead", instance="m1", node="m1", role="manager", method="Control/Watch", code="Internal"}'
        values: 0+10x20
      - series: 'bulkhead_api_requests_total{job="bulkhead", instance="m1", node="m1", role="manager", method="Raft/Append", code="OK"}'
        values: 0+9000x20
      - series: 'bulkhead_api_requests_total{job="bulkhead", instance="m2", node="m2", role="manager", method="Control/Watch", code="NotFound"}'
        values: 0+10x20
    alert_rule_test:
      - alertname: BulkheadServiceErrors
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, destination: web, severity: warning}
            exp_annotations:
              summary: More than 5% of the HTTP requests to web on worker w1 fail.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadserviceerrors
      - alertname: BulkheadApiErrors
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: m1, severity: warning}
            exp_annotations:
              summary: More than 5% of the API requests to manager m1 fail.
              runbook_url: docs/how-to/respond-to-alerts.md#bulkheadapierrors
