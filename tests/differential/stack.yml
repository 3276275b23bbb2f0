# collect.sh gives Docker the same settings as flags.
x-probe: &probe
  image: bulkhead-differential:1
  hostname: probe
  mem_limit: 256m
  pids_limit: 200
  cpus: 0.9

services:
  peer: {image: "bulkhead-differential:1", command: [probe-musl, serve]}
  glibc-root: {<<: *probe, command: [probe-glibc]}
  glibc-user: {<<: *probe, command: [probe-glibc], user: app}
  musl-root: {<<: *probe, command: [probe-musl]}
  musl-user: {<<: *probe, command: [probe-musl], user: app, stdin_open: true}
  options:
    <<: *probe
    command: [probe-glibc]
    tty: true
    read_only: false
    cap_add: [NET_RAW]
    tmpfs: [/tmp]
    shm_size: 32m
    ulimits: {memlock: "${MEMLOCK}", nofile: {soft: 1000, hard: 2000}, rss: 1000000, stack: 4194304}
    sysctls: {fs.mqueue.msg_max: 20, kernel.shmmax: 100000000, net.ipv4.tcp_keepalive_time: 60}
