# The leader is cut off from all other nodes, and then a worker is. Clients can still reach both.

name: partition
length: 47s
faults:
  - {at: 3s, fault: isolate, target: leader, for: 10s}
  - {at: 20s, fault: isolate, target: each-worker, for: 25s}
