# The leader crashes, and then a worker does. The worker is down for longer than the default node timeout.

name: failover
length: 42s
faults:
  - {at: 3s, fault: kill, target: leader, for: 5s}
  - {at: 15s, fault: kill, target: each-worker, for: 25s}
