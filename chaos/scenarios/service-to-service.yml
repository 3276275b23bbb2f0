# A web service sends requests to another while workers are partitioned from each other and the managers, and their daemons crash.
#
#   sudo bulkhead chaos run service-to-service

name: service-to-service traffic
cluster: {managers: 3, workers: 3}
length: 60s
services:
  - name: back
    image: probe
    replicas: 3
    allow_from: [front]
  - name: front
    image: probe
    replicas: 3
    publish: 8080
    upstreams: [back]
    path: /relay/back:80/health   # succeeds only if `back` responded
faults:
  - {every: 15s, from: 5s, fault: isolate, target: worker, for: 4s}
  - {every: 15s, from: 12s, fault: kill-agent, target: worker}
  - {at: 30s, fault: kill, target: leader, for: 3s}
expect:
  success_rate: 99.5%
