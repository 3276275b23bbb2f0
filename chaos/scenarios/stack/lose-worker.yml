# Each worker crashes in turn, and is down for longer than the default node timeout.

name: lose-worker
length: 32s
faults:
  - {at: 5s, fault: kill, target: each-worker, for: 25s}
