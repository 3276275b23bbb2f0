# Each node shuts down in turn without being drained, and returns after ten seconds.

name: rolling-reboot
length: 14s
faults:
  - {at: 3s, fault: stop, target: each-node, for: 10s}
