# A lab cluster on one machine: three managers and two workers, each a container of our static programs.
#
#   make compose-image                                           # builds the programs and the image, once
#   docker-compose -f chaos/compose/docker-compose.yml up -d     # healthy in some seconds; `ps` shows it
#   alias lab='docker-compose -f chaos/compose/docker-compose.yml run --rm -T cli'
#   lab node ls                                                  # `bulkhead` as this cluster's first operator
#   lab image pack /bin/bulkhead-probe -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve
#   echo secret | lab secret create db-password -
#   lab service create --name web --replicas 2 --secret db-password --publish 8080:80 web:1
#   lab service ls                                               # its URLs answer on this machine
#   docker-compose -f chaos/compose/docker-compose.yml down -v   # removes everything, the volumes too
#
# A worker here is a lab worker: its container's root has CAP_SYS_ADMIN and no system call filter, so whoever breaks out
# of a task into its launcher is held by no more than that. Tasks are isolated as everywhere; the node is not. For work,
# run the programs on machines (docs/operations/by-hand.md). docs/operations/compose.md says more.
#
# Needs: Linux 6.1 or newer, docker engine 20.10, docker-compose 1.29 or newer.

x-common: &common
  image: ${BULKHEAD_IMAGE:-localhost/bulkhead}
  init: false          # the programs are made to be process 1: they take SIGTERM and reap what ends
  read_only: true      # what may be written is a volume or a tmpfs
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "2"}

x-manager: &manager
  <<: *common
  # The user of every network program here, managers and workers alike: so each can read the join token of its role, which
  # belongs to the user of `init`. No account has this id. The image and the tmpfs volumes below name it too.
  user: "1879047936:1879047936"
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: on-failure  # a manager whose store or consensus fails ends with an exit code and is started again
  environment: {BULKHEAD_SOCKET: /run/bulkhead/manager.sock}
  healthcheck: &health
    test: [CMD, bulkhead, health]
    interval: 5s        # each check starts a process in the container, which is not cheap
    timeout: 5s
    retries: 3
    start_period: 30s

x-worker: &worker
  <<: *common
  # The launcher is root of the container; the worker that it starts is the user above, without any capability.
  cap_drop: [ALL]
  cap_add:
    - SYS_ADMIN        # mounts, namespaces and cgroup limits of tasks
    - SETUID           # a task's ids are not the container's: they are written into its user namespace's map,
    - SETGID           # and files are made as them; the worker's user is changed to
    - DAC_OVERRIDE     # the launcher opens volume directories, which belong to the tasks' users
    - SYS_PTRACE       # `exec` joins the namespaces of a task with --init, whose PID 1 is not dumpable
  security_opt:
    - "no-new-privileges:true"
    # Docker's filter refuses pivot_root. A task has a filter of its own, far stricter.
    - "seccomp:unconfined"
    # Docker's AppArmor profile refuses every mount. Without effect on hosts without AppArmor.
    - "apparmor:unconfined"
  restart: on-failure
  tmpfs: [/run]        # which id ranges are in use, until the container stops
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

  manager-2:
    <<: *manager
    hostname: manager-2
    command: [bulkhead-manager, --data, /data/manager, --socket, /run/bulkhead/manager.sock, --join, "manager-1:7443",
              --token-file, /tokens/token, --listen, "0.0.0.0:7443", --advertise, "manager-2:7443", --name, manager-2]
    volumes: ["manager-2:/data/manager", "manager-token:/tokens:ro"]
    tmpfs: ["/run/bulkhead:uid=1879047936,mode=0700"]

  manager-3:
    <<: *manager
    hostname: manager-3
    command: [bulkhead-manager, --data, /data/manager, --socket, /run/bulkhead/manager.sock, --join, "manager-1:7443",
              --token-file, /tokens/token, --listen, "0.0.0.0:7443", --advertise, "manager-3:7443", --name, manager-3]
    volumes: ["manager-3:/data/manager", "manager-token:/tokens:ro"]
    tmpfs: ["/run/bulkhead:uid=1879047936,mode=0700"]

  # Once, and again at each `up` without harm: makes the cluster through the first manager's socket, keeps the operator's
  # key, and writes a join token for the managers and one for the workers, each into memory that only that role sees.
  init:
    <<: *manager
    network_mode: none
    depends_on: [manager-1]
    healthcheck: {disable: true}
    environment: {BULKHEAD_SOCKET: /run/bulkhead/manager.sock, XDG_CONFIG_HOME: /operator}
    command: [bulkhead, cluster, init, --if-needed, --listen, "0.0.0.0:7443", --advertise, "manager-1:7443", --name, manager-1,
              --operator, lab, --allow-fault-injection, --token-dir, /tokens, --token-uses, "2"]
    volumes: ["socket:/run/bulkhead", "operator:/operator", "manager-token:/tokens/manager", "worker-token:/tokens/worker"]

  # Each worker's data directory has another name: from it follows where its id ranges begin.
  worker-1:
    <<: *worker
    hostname: worker-1
    environment: {BULKHEAD_SOCKET: /data/worker-1/worker/worker.sock}
    command: [bulkhead-launcher, --data, /data/worker-1, --worker-uid, "1879047936", --,
              --join, "manager-1:7443", --token-file, /tokens/token, --name, worker-1]
    volumes: ["worker-1:/data/worker-1", "worker-token:/tokens:ro"]

  worker-2:
    <<: *worker
    hostname: worker-2
    environment: {BULKHEAD_SOCKET: /data/worker-2/worker/worker.sock}
    command: [bulkhead-launcher, --data, /data/worker-2, --worker-uid, "1879047936", --,
              --join, "manager-1:7443", --token-file, /tokens/token, --name, worker-2]
    volumes: ["worker-2:/data/worker-2", "worker-token:/tokens:ro"]

  # Not a part of `up`: `docker-compose run --rm -T cli …` is `bulkhead …` with the operator's key.
  cli:
    <<: *manager
    profiles: [cli]
    restart: "no"
    healthcheck: {disable: true}
    environment: {XDG_CONFIG_HOME: /operator}
    entrypoint: [bulkhead]
    tmpfs: [/tmp]      # an image in the making
    volumes: ["operator:/operator"]

volumes:
  # On volumes, not in the containers' own layers: a task's root is an overlay, and overlay cannot stand on overlay.
  manager-1:
  manager-2:
  manager-3:
  worker-1:
  worker-2:
  operator:
  # In memory, for the network programs' user alone; gone with the last container that has them.
  socket: &memory
    driver_opts: {type: tmpfs, device: tmpfs, o: "size=1m,mode=0700,uid=1879047936,gid=1879047936,nosuid,nodev,noexec"}
  manager-token: *memory
  worker-token: *memory
