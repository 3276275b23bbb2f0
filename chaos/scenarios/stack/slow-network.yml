# The round-trip time between all nodes rises to 300 ms, and 1% of their packets are lost.

name: slow-network
length: 30s
faults:
  - {at: 5s, fault: latency, for: 20s}
