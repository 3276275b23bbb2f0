# The leader crashes, and returns after ten seconds.

name: lose-leader
length: 20s
faults:
  - {at: 5s, fault: kill, target: leader, for: 10s}
