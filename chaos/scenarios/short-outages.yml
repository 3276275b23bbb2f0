# Workers lose their network or pause for five seconds, and a follower reboots. No task may restart, and there must be no election.
#
#   sudo bulkhead chaos run short-outages

name: short outages
cluster: {managers: 3, workers: 3}
timeouts: production
length: 65s
services:
  - {name: web, image: probe, replicas: 6, publish: 8080}
faults:
  - {at: 3s, fault: disconnect, target: worker-1, for: 5s}
  - {at: 18s, fault: isolate, target: worker-2, for: 5s}
  - {at: 33s, fault: pause, target: worker-3, for: 5s}
  - {at: 48s, fault: kill, target: follower, for: 5s}
expect:
  restarts: 0
