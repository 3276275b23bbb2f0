# All CPUs are saturated, then the leader gets a tenth of its CPU time, and then it pauses for 500 ms ten times. There must be
# no election, and every write and every request must succeed.
#
#   sudo bulkhead chaos run stalled-leader

name: stalled leader
cluster: {managers: 3, workers: 2}
timeouts: production
length: 65s
services:
  - {name: web, image: probe, replicas: 4, publish: 8080}
faults:
  - {at: 2s, fault: saturate-cpus, for: 20s}
  - {at: 24s, fault: starve, target: leader, for: 10s}
  - {every: 3s, from: 36s, fault: pause, target: leader, for: 500ms}
expect:
  success_rate: 100%
  restarts: 0
