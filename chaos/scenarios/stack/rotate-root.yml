# The root CA is rotated, so every node and task gets a new certificate.

name: rotate-root
length: 20s
faults:
  - {at: 5s, fault: rotate-root}
