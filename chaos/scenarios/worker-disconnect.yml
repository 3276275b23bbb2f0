# One worker is disconnected for eight seconds, and later another worker node is killed. Their tasks are rescheduled on other
# nodes; until then, requests to the affected worker fail.
#
#   sudo bulkhead chaos run worker-disconnect

name: worker disconnect
cluster: {managers: 3, workers: 3}
length: 60s
services:
  - {name: web, image: probe, replicas: 6, publish: 8080}
faults:
  - {at: 5s, fault: disconnect, target: worker-1, for: 8s}
  - {at: 30s, fault: kill, target: worker-2, for: 5s}
  - {every: 15s, from: 10s, probability: 0.5, fault: pause, target: follower, for: 2s}
expect:
  success_rate: 70%
  restarts: 6             # the tasks of two of the three workers
