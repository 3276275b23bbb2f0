# All nodes are 300 ms apart and lose 1% of their packets for ten minutes. There must be no election, and every write and
# every request must succeed.
#
#   sudo bulkhead chaos run distant-regions

name: distant regions
cluster: {managers: 3, workers: 2}
timeouts: production
length: 605s
services:
  - {name: web, image: probe, replicas: 4, publish: 8080}
faults:
  - {at: 3s, fault: latency, for: 10m}
expect:
  success_rate: 100%
  restarts: 0
