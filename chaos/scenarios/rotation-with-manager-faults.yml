# The root CA is rotated every 18 seconds, each time while managers are killed, partitioned or paused. A manager that missed a
# rotation must rejoin before it becomes leader, or immediately after. A majority that loses its leader must elect a new one.
# At the end, every manager must have a certificate issued by the only remaining root.
#
#   sudo bulkhead chaos run rotation-with-manager-faults

name: root rotation with manager faults
cluster: {managers: 3, workers: 1}
length: 180s
services:
  - {name: web, image: probe, replicas: 1, publish: 8080}
faults:
  - {every: 18s, from: 5s, fault: kill, target: manager, for: 2s}
  - {every: 18s, from: 6500ms, fault: rotate-root}
  - {every: 18s, from: 7s, fault: bridge, target: manager, for: 2500ms}
  - {every: 18s, from: 11800ms, fault: pause, target: leader, for: 2750ms}
  - {every: 18s, from: 17s, fault: split, target: leader, for: 4s}
expect:
  success_rate: 99%
  restarts: 0
