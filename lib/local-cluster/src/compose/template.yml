# A test cluster, written by `bulkhead dev up --driver compose`. Each node is a container that holds only Bulkhead's static binaries.
# Control the nodes with Compose in this directory, for example `docker compose kill manager-1`. `bulkhead dev down` removes everything.
#
# These workers are for testing only. Root in a worker's container has CAP_SYS_ADMIN and no seccomp filter, so an attacker who
# escapes from a task into the launcher gets those privileges. Tasks are isolated as usual; the node is not.

x-common: &common
  image: @IMAGE@
  pull_policy: never
  init: false          # the daemons are designed to run as PID 1: they handle SIGTERM and reap child processes
  read_only: true      # only volumes and tmpfs mounts are writable
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "2"}

x-manager: &manager
  <<: *common
  # All network-facing daemons (managers and workers) run as this user, so each can read its role's join token, which is owned
  # by the user of `init`. No account has this UID.
  user: "@UID@:@UID@"
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: on-failure  # a manager whose store or consensus fails exits with an error and is restarted
  environment: {BULKHEAD_SOCKET: /run/bulkhead/manager.sock}
  healthcheck: &health
    test: [CMD, bulkhead, health]
    interval: 5s        # each check starts a process in the container, which is not cheap
    timeout: 5s
    retries: 3
    start_period: 30s

x-worker: &worker
  <<: *common
  # The launcher runs as root in the container. It starts the worker as the user above, with no capabilities.
  cap_drop: [ALL]
  cap_add:
    - SYS_ADMIN        # mounts, namespaces and cgroup limits of tasks
    - NET_ADMIN        # creates the eth0 of each task
    - SETUID           # SETUID and SETGID: write a task's IDs, which differ from the container's, to its user namespace's
    - SETGID           # ID maps, create files with those IDs, and switch to the worker's user
    - DAC_OVERRIDE     # the launcher opens volume directories, which belong to the tasks' users
    - SYS_PTRACE       # `exec` joins the namespaces of a task whose PID 1 is not dumpable
  security_opt:
    - "no-new-privileges:true"
    # Docker's seccomp profile denies pivot_root. Each task has its own, much stricter filter.
    - "seccomp=unconfined"
    # Docker's AppArmor profile denies all mounts. This option has no effect on hosts without AppArmor.
    - "apparmor=unconfined"
  restart: on-failure
  tmpfs: [/run]        # records the ID ranges in use until the container stops
  healthcheck:
    <<: *health
    # The health check needs no privileges, so it runs as the worker's user.
    test: [CMD, bulkhead, health, --user, "@UID@"]

# The nodes have fixed addresses, because the CLI on the host cannot resolve the names of containers.
services:
@NODES@
  # Idempotent one-shot job that runs at each `up`. It creates the cluster through the first manager's socket, saves the administrator's
  # key, and writes a manager and a worker join token, each to a tmpfs that only that role mounts.
  init:
    <<: *manager
    network_mode: none
    # A tmpfs volume is emptied when its last container stops, so the nodes must have started before this job writes their tokens.
    depends_on: [@NAMES@]
    healthcheck: {disable: true}
    environment: {BULKHEAD_SOCKET: /run/bulkhead/manager.sock, XDG_CONFIG_HOME: /admin}
    command: [bulkhead, init, --if-needed, --listen, "0.0.0.0:@PORT@", --advertise, "@FIRST_MANAGER@",
              --name, manager-1, --admin, admin, --allow-fault-injection, --token-dir, /tokens, --token-uses, "@TOKEN_USES@",
              --election-timeout, @ELECTION_TIMEOUT@ms, --node-timeout, @NODE_TIMEOUT@ms]
    volumes: ["socket:/run/bulkhead", "admin:/admin", "manager-token:/tokens/manager", "worker-token:/tokens/worker"]

  # Makes the cluster's published TCP ports answer on the host's 127.0.0.1, and forwards them to the healthy workers. Docker's own
  # `ports` cannot do that: they are fixed when a container is created, and lead to one container.
  load-balancer:
    <<: *common
    network_mode: host
    cap_drop: [ALL]
    cap_add:
      - NET_BIND_SERVICE # published ports below 1024; Docker gives capabilities only to root
      - DAC_OVERRIDE     # opens the first manager's socket, from which it reads the ports and the workers' addresses
    security_opt: ["no-new-privileges:true"]
    restart: on-failure
    command: [bulkhead-chaos, load-balancer, --socket, /run/bulkhead/manager.sock]
    volumes: ["socket:/run/bulkhead:ro"]

networks:
  default:
    ipam:
      config: [{subnet: "@SUBNET@.0/24"}]

volumes:
  # Data is on volumes, not in the containers' writable layers: a task's root is an overlayfs, whose upper layer cannot be on another.
@VOLUMES@
  admin:
  # tmpfs volumes that only the daemons' user can access. Their contents are lost when the last container that mounts them stops.
  socket: &memory
    driver_opts: {type: tmpfs, device: tmpfs, o: "size=1m,mode=0700,uid=@UID@,gid=@UID@,nosuid,nodev,noexec"}
  manager-token: *memory
  worker-token: *memory
