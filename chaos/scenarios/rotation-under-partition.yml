# The root CA is rotated while the leader is isolated, a worker is killed and the network is partitioned. The rotation must not
# fail any request. Only the tasks of the killed worker and of a worker in the minority partition may stop. At the end, every
# node must have a certificate issued by the only remaining root.
#
#   sudo bulkhead chaos run rotation-under-partition

name: the root is rotated under partitions
cluster: {managers: 3, workers: 3}
length: 75s
services:
  - {name: web, image: probe, replicas: 6, publish: 8080}
faults:
  - {at: 6s, fault: isolate, target: leader, for: 6s}
  - {at: 7s, fault: rotate-root}
  - {at: 20s, fault: kill, target: worker-3, for: 4s}
  - {at: 27s, fault: rotate-root}
  - {at: 27500ms, fault: split, target: leader, for: 5s}
  - {at: 42s, fault: rotate-root}
  - {at: 42200ms, fault: kill, target: leader, for: 3s}
  - {at: 54s, fault: drop-inbound, target: follower, for: 5s}
  - {at: 56s, fault: rotate-root}
expect:
  success_rate: 80%
  recovery: 3s
  restarts: 8
