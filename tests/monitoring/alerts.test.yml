# Unit tests of the alert rules, for `promtool test rules`. Each case has series for which the alert fires, and similar ones
# for which it does not. The job "bulkhead-b" is a second cluster.
rule_files: [../../examples/prometheus/alerts.yml]
evaluation_interval: 1m

tests:
  - name: a lasting problem alerts whatever its code, unless only an isolated manager or a worker reports it
    interval: 1m
    external_url: http://prometheus
    input_series:
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 1x10
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="m2", node="m2", role="manager"}'
        values: 1x10
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="m3", node="m3", role="manager"}'
        values: 0x10
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="w1", node="w1", role="worker"}'
        values: 1x10
      - series: 'bulkhead_condition{job="bulkhead", instance="m1", node="m1", role="manager", code="ServiceCrashLooping", severity="critical", kind="service", name="web"}'
        values: 1x5 stale
      - series: 'bulkhead_condition{job="bulkhead", instance="m2", node="m2", role="manager", code="ServiceCrashLooping", severity="critical", kind="service", name="web"}'
        values: 1x5 stale
      - series: 'bulkhead_condition{job="bulkhead", instance="m2", node="m2", role="manager", code="FromALaterRelease", severity="warning", kind="cluster"}'
        values: 1x5 stale
      - series: 'bulkhead_condition{job="bulkhead", instance="m1", node="m1", role="manager", code="ServiceBelowReplicas", severity="notice", kind="service", name="api"}'
        values: 1x10
      - series: 'bulkhead_condition{job="bulkhead", instance="m1", node="m1", role="manager", code="NoBackup", severity="advice", kind="cluster"}'
        values: 1x10
      - series: 'bulkhead_condition{job="bulkhead", instance="m3", node="m3", role="manager", code="ServiceUpdatePaused", severity="warning", kind="service", name="db"}'
        values: 1x10
      - series: 'bulkhead_condition{job="bulkhead", instance="w1", node="w1", role="worker", code="NodeDown", severity="warning", kind="node", name="w2"}'
        values: 1x10
    alert_rule_test:
      - {alertname: BulkheadCondition, eval_time: 1m, exp_alerts: []}
      - alertname: BulkheadCondition
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: bulkhead, code: ServiceCrashLooping, kind: service, name: web, severity: critical}
            exp_annotations:
              summary: "ServiceCrashLooping: service web. `bulkhead status` shows the cause."
              runbook_url: http://prometheus/user/runbooks.html#servicecrashlooping
          - exp_labels: {job: bulkhead, code: FromALaterRelease, kind: cluster, severity: warning}
            exp_annotations:
              summary: "FromALaterRelease: cluster. `bulkhead status` shows the cause."
              runbook_url: http://prometheus/user/runbooks.html#fromalaterrelease
      - {alertname: BulkheadCondition, eval_time: 7m, exp_alerts: []}

  - name: a failing scrape alerts only if no condition explains it, and the cluster has a quorum
    interval: 1m
    external_url: http://prometheus
    input_series:
      - series: 'up{job="bulkhead", instance="m2", node="m2", role="manager"}'
        values: 0x20
      - series: 'up{job="bulkhead", instance="w1", node="w1", role="worker"}'
        values: 0x20
      - series: 'up{job="bulkhead", instance="w2", node="w2", role="worker"}'
        values: 0x20
      - series: 'up{job="bulkhead", instance="w3", node="w3", role="worker"}'
        values: 1x20
      - series: 'bulkhead_manager_has_quorum{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 1x9 0x10
      - series: 'bulkhead_condition{job="bulkhead", instance="m1", node="m1", role="manager", code="NodeDown", severity="notice", kind="node", name="w2"}'
        values: 1x20
    alert_rule_test:
      - alertname: BulkheadScrapeFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: m2, role: manager, severity: warning}
            exp_annotations:
              summary: Prometheus cannot scrape manager m2, although the managers consider it healthy.
              runbook_url: http://prometheus/user/runbooks.html#bulkheadscrapefailing
          - exp_labels: {job: bulkhead, node: w1, role: worker, severity: warning}
            exp_annotations:
              summary: Prometheus cannot scrape worker w1, although the managers consider it healthy.
              runbook_url: http://prometheus/user/runbooks.html#bulkheadscrapefailing
      - {alertname: BulkheadScrapeFailing, eval_time: 20m, exp_alerts: []}

  - name: one manager goes down, and then all
    interval: 1m
    external_url: http://prometheus
    input_series:
      - series: 'up{job="bulkhead", instance="m1", node="m1", role="manager"}'
        values: 1x4 0x20
      - series: 'up{job="bulkhead", instance="m2", node="m2", role="manager"}'
        values: 1x14 0x10
    alert_rule_test:
      - {alertname: BulkheadUnreachable, eval_time: 14m, exp_alerts: []}
      - alertname: BulkheadUnreachable
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: bulkhead, severity: critical}
            exp_annotations:
              summary: Prometheus reaches no manager. The exporter or all managers are down.
              runbook_url: http://prometheus/user/runbooks.html#bulkheadunreachable

  - name: service discovery returns no manager
    interval: 1m
    external_url: http://prometheus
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
              runbook_url: http://prometheus/user/runbooks.html#bulkheadunreachable

  - name: one manager loses the leader, and then all
    interval: 1m
    external_url: http://prometheus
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
              runbook_url: http://prometheus/user/runbooks.html#bulkheadmanagerhasnoleader
      - {alertname: BulkheadQuorumLost, eval_time: 14m, exp_alerts: []}
      - alertname: BulkheadQuorumLost
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: bulkhead, severity: critical}
            exp_annotations:
              summary: The cluster has no quorum. Tasks keep running, but nothing can be changed or rescheduled.
              runbook_url: http://prometheus/user/runbooks.html#bulkheadquorumlost
      - {alertname: BulkheadManagerHasNoLeader, eval_time: 16m, exp_alerts: []}

  - name: a worker that reports a manager's metrics neither hides nor raises an alert
    interval: 1m
    external_url: http://prometheus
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
              runbook_url: http://prometheus/user/runbooks.html#bulkheadquorumlost
      - {alertname: BulkheadManagerHasNoLeader, eval_time: 30m, exp_alerts: []}
      - {alertname: BulkheadDiskAlmostFull, eval_time: 30m, exp_alerts: []}

  - name: the leader changes every minute
    interval: 1m
    external_url: http://prometheus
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
              runbook_url: http://prometheus/user/runbooks.html#bulkheadfrequentelections

  - name: one manager has a slow disk
    interval: 1m
    external_url: http://prometheus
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
              runbook_url: http://prometheus/user/runbooks.html#bulkheadslowfsync

  - name: a proxy is down
    interval: 1m
    external_url: http://prometheus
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
              runbook_url: http://prometheus/user/runbooks.html#bulkheadproxydown

  - name: disks fill up
    interval: 1m
    external_url: http://prometheus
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
              runbook_url: http://prometheus/user/runbooks.html#bulkheaddiskalmostfull
      - alertname: BulkheadDiskFilling
        eval_time: 2h
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, role: worker, severity: warning}
            exp_annotations:
              summary: At its current rate, the disk of worker w1 is full within a day.
              runbook_url: http://prometheus/user/runbooks.html#bulkheaddiskfilling
      - alertname: BulkheadDiskAlmostFull
        eval_time: 3h
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, role: worker, severity: critical}
            exp_annotations:
              summary: Less than 10% of the disk of worker w1 is available.
              runbook_url: http://prometheus/user/runbooks.html#bulkheaddiskalmostfull

  - name: requests and traffic are denied
    interval: 1m
    external_url: http://prometheus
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
              runbook_url: http://prometheus/user/runbooks.html#bulkheadrequestsdenied
      - alertname: BulkheadTrafficDenied
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, source: web, destination: db, severity: warning}
            exp_annotations:
              summary: Worker w1 keeps denying traffic from web to db.
              runbook_url: http://prometheus/user/runbooks.html#bulkheadtrafficdenied

  - name: a process runs out of memory
    interval: 1m
    external_url: http://prometheus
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
              runbook_url: http://prometheus/user/runbooks.html#bulkheadoutofmemory
      - {alertname: BulkheadOutOfMemory, eval_time: 30m, exp_alerts: []}

  - name: a new service runs out of memory before its first scrape, and an old kill reappears after failed scrapes
    interval: 1m
    external_url: http://prometheus
    input_series:
      - series: 'up{job="bulkhead", instance="w1", node="w1", role="worker"}'
        values: 1x30
      - series: 'bulkhead_service_oom_kills_total{job="bulkhead", instance="w1", node="w1", role="worker", service="job"}'
        values: _x4 1x26
      - series: 'up{job="bulkhead", instance="w2", node="w2", role="worker"}'
        values: 1 1 0 0 1x26
      - series: 'bulkhead_service_oom_kills_total{job="bulkhead", instance="w2", node="w2", role="worker", service="db"}'
        values: 2 2 stale _ 2x26
    alert_rule_test:
      - alertname: BulkheadOutOfMemory
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, service: job, severity: warning}
            exp_annotations:
              summary: A process of service job on worker w1 ran out of memory.
              runbook_url: http://prometheus/user/runbooks.html#bulkheadoutofmemory
      - {alertname: BulkheadOutOfMemory, eval_time: 30m, exp_alerts: []}

  - name: requests fail
    interval: 1m
    external_url: http://prometheus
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
      - series: 'bulkhead_route_requests_total{job="bulkhead", instance="w1", node="w1", role="worker", route="a.test", service="web", code="200"}'
        values: 0+90x20
      - series: 'bulkhead_route_requests_total{job="bulkhead", instance="w1", node="w1", role="worker", route="a.test", service="web", code="502"}'
        values: 0+10x20
      - series: 'bulkhead_route_requests_total{job="bulkhead", instance="w1", node="w1", role="worker", route="b.test", service="web", code="404"}'
        values: 0+99x20
      - series: 'bulkhead_route_requests_total{job="bulkhead", instance="w1", node="w1", role="worker", route="b.test", service="web", code="500"}'
        values: 0+1x20
    alert_rule_test:
      - alertname: BulkheadRouteErrors
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, route: a.test, service: web, severity: warning}
            exp_annotations:
              summary: More than 5% of the requests to a.test on worker w1 fail.
              runbook_url: http://prometheus/user/runbooks.html#bulkheadrouteerrors
      - alertname: BulkheadServiceErrors
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: w1, destination: web, severity: warning}
            exp_annotations:
              summary: More than 5% of the HTTP requests to web on worker w1 fail.
              runbook_url: http://prometheus/user/runbooks.html#bulkheadserviceerrors
      - alertname: BulkheadApiErrors
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: bulkhead, node: m1, severity: warning}
            exp_annotations:
              summary: More than 5% of the API requests to manager m1 fail.
              runbook_url: http://prometheus/user/runbooks.html#bulkheadapierrors
