# The leader is killed every ten seconds. Services must be unaffected, and a write must be acknowledged within two seconds.
#
#   sudo bulkhead chaos run leader-crash

name: leader crash
cluster: {managers: 3, workers: 2}
length: 45s
services:
  - name: web
    image: probe          # a small web server included with Bulkhead; see docs/how-to/fault-injection.md to use your own image
    replicas: 4
    publish: 8080
faults:
  - {every: 10s, from: 5s, fault: kill, target: leader, for: 3s}
expect:
  success_rate: 99.9%     # of all requests to the service
  recovery: 2s            # maximum time for which a fault may block writes
  restarts: 0             # number of tasks that exited
