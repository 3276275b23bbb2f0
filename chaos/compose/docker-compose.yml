# A test cluster on one host: three managers and two workers, each in a container that holds only the static binaries.
#
# These workers are for testing only. Root in a worker's container has CAP_SYS_ADMIN and no seccomp filter, so an attacker who
# escapes from a task into the launcher gets those privileges. Tasks are isolated as usual; the node is not. In production, run
# the daemons directly on hosts (docs/how-to/start-daemons-manually.md). See docs/how-to/test-cluster-in-containers.md for details.
#
# Needs: Linux 6.1 or newer, Docker Engine 20.10, and `docker compose` or `docker-compose` 1.29.

x-common: &common
  image: ${BULKHEAD_IMAGE:-localhost/bulkhead}
  init: false          # the daemons are designed to run as PID 1: they handle SIGTERM and reap child processes
  read_only: true      # only volumes and tmpfs mounts are writable
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "2"}

x-manager: &manager
  <<: *common
  # All network-facing daemons (managers and workers) run as this user, so each can read its role's join token, which is owned
  # by the user of `init`. No account has this UID. The image and the tmpfs volumes below also specify it.
  user: "1879047936:1879047936"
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
    - SETUID           # SETUID and SETGID: write a task's IDs, which differ from the container's, to its user namespace's
    - SETGID           # ID maps, create files with those IDs, and switch to the worker's user
    - DAC_OVERRIDE     # the launcher opens volume directories, which belong to the tasks' users
    - SYS_PTRACE       # `exec` joins the namespaces of a task with --init, whose PID 1 is not dumpable
  security_opt:
    - "no-new-privileges:true"
    # Docker's seccomp profile denies pivot_root. Each task has its own, much stricter filter.
    - "seccomp:unconfined"
    # Docker's AppArmor profile denies all mounts. This option has no effect on hosts without AppArmor.
    - "apparmor:unconfined"
  restart: on-failure
  tmpfs: [/run]        # records the ID ranges in use until the container stops
  healthcheck:
    <<: *health
    # The health check needs no privileges, so it runs as the worker's user.
    test: [CMD, bulkhead, health, --user, "1879047936"]

services:
  manager-1:
    <<: *manager
    hostname: manager-1
    command: [bulkhead-manager, --data, /data/manager, --socket, /run/bulkhead/manager.sock]
    volumes: ["manager-1:/data/manager", "socket:/run/bulkhead"]
    # The managers advertise fixed addresses, because the host's `bulkhead` cannot resolve the names of containers. Docker gives
    # the lowest free addresses to the other containers.
    networks: {default: {ipv4_address: "${BULKHEAD_COMPOSE_SUBNET:-10.78.0}.201"}}

  manager-2:
    <<: *manager
    hostname: manager-2
    command: [bulkhead-manager, --data, /data/manager, --socket, /run/bulkhead/manager.sock, --join, "manager-1:7443",
              --token-file, /tokens/token, --listen, "0.0.0.0:7443", --advertise, "${BULKHEAD_COMPOSE_SUBNET:-10.78.0}.202:7443",
              --name, manager-2]
    volumes: ["manager-2:/data/manager", "manager-token:/tokens:ro"]
    networks: {default: {ipv4_address: "${BULKHEAD_COMPOSE_SUBNET:-10.78.0}.202"}}
    tmpfs: ["/run/bulkhead:uid=1879047936,mode=0700"]

  manager-3:
    <<: *manager
    hostname: manager-3
    command: [bulkhead-manager, --data, /data/manager, --socket, /run/bulkhead/manager.sock, --join, "manager-1:7443",
              --token-file, /tokens/token, --listen, "0.0.0.0:7443", --advertise, "${BULKHEAD_COMPOSE_SUBNET:-10.78.0}.203:7443",
              --name, manager-3]
    volumes: ["manager-3:/data/manager", "manager-token:/tokens:ro"]
    networks: {default: {ipv4_address: "${BULKHEAD_COMPOSE_SUBNET:-10.78.0}.203"}}
    tmpfs: ["/run/bulkhead:uid=1879047936,mode=0700"]

  # Idempotent one-shot job that runs at each `up`. It creates the cluster through the first manager's socket, saves the administrator's
  # key, and writes a manager and a worker join token, each to a tmpfs that only that role mounts.
  init:
    <<: *manager
    network_mode: none
    # A tmpfs volume is emptied when its last container stops, so the nodes must have started before this job writes their tokens.
    depends_on: [manager-1, manager-2, manager-3, worker-1, worker-2]
    healthcheck: {disable: true}
    environment: {BULKHEAD_SOCKET: /run/bulkhead/manager.sock, XDG_CONFIG_HOME: /admin}
    command: [bulkhead, init, --if-needed, --listen, "0.0.0.0:7443", --advertise, "${BULKHEAD_COMPOSE_SUBNET:-10.78.0}.201:7443",
              --name, manager-1, --admin, admin, --allow-fault-injection, --token-dir, /tokens, --token-uses, "2",
              # The timeouts of a production cluster, so that applications see realistic outages.
              --election-timeout, "${BULKHEAD_COMPOSE_ELECTION_TIMEOUT:-2s}", --node-timeout, "${BULKHEAD_COMPOSE_NODE_TIMEOUT:-15s}"]
    volumes: ["socket:/run/bulkhead", "admin:/admin", "manager-token:/tokens/manager", "worker-token:/tokens/worker"]

  # Each worker's data directory has a different name, because the name determines where its ID ranges start.
  worker-1:
    <<: *worker
    hostname: worker-1
    environment: {BULKHEAD_SOCKET: /data/worker-1/worker/worker.sock}
    command: [bulkhead-launcher, --data, /data/worker-1, --worker-uid, "1879047936", --,
              --join, "manager-1:7443", --token-file, /tokens/token, --name, worker-1, --health-address, "0.0.0.0:7445"]
    volumes: ["worker-1:/data/worker-1", "worker-token:/tokens:ro"]

  worker-2:
    <<: *worker
    hostname: worker-2
    environment: {BULKHEAD_SOCKET: /data/worker-2/worker/worker.sock}
    command: [bulkhead-launcher, --data, /data/worker-2, --worker-uid, "1879047936", --,
              --join, "manager-1:7443", --token-file, /tokens/token, --name, worker-2, --health-address, "0.0.0.0:7445"]
    volumes: ["worker-2:/data/worker-2", "worker-token:/tokens:ro"]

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

  # Not started by `up`. `docker compose run --rm -T cli …` runs `bulkhead …` with the administrator's key.
  cli:
    <<: *manager
    profiles: [cli]
    restart: "no"
    healthcheck: {disable: true}
    environment: {XDG_CONFIG_HOME: /admin}
    entrypoint: [bulkhead]
    tmpfs: [/tmp]      # temporary files while an image is built
    volumes: ["admin:/admin"]

networks:
  default:
    ipam:
      config: [{subnet: "${BULKHEAD_COMPOSE_SUBNET:-10.78.0}.0/24"}]

volumes:
  # Data is on volumes, not in the containers' writable layers: a task's root is an overlayfs, whose upper layer cannot be on another.
  manager-1:
  manager-2:
  manager-3:
  worker-1:
  worker-2:
  admin:
  # tmpfs volumes that only the daemons' user can access. Their contents are lost when the last container that mounts them stops.
  socket: &memory
    driver_opts: {type: tmpfs, device: tmpfs, o: "size=1m,mode=0700,uid=1879047936,gid=1879047936,nosuid,nodev,noexec"}
  manager-token: *memory
  worker-token: *memory
