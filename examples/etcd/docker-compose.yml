# An etcd cluster of three replicas. Each replica has its own host name and volume, and is healthy only with a quorum.
services:
  etcd:
    image: ${ETCD_IMAGE:-quay.io/coreos/etcd:v3.5.21}
    command: [etcd]
    hostname: "etcd{{.Task.Slot}}"
    environment:
      ETCD_NAME: "etcd{{.Task.Slot}}"
      ETCD_DATA_DIR: /var/lib/etcd/data
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_ADVERTISE_CLIENT_URLS: "http://etcd{{.Task.Slot}}:2379"
      ETCD_INITIAL_ADVERTISE_PEER_URLS: "http://etcd{{.Task.Slot}}:2380"
      ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
    volumes: ["data:/var/lib/etcd"]
    restart: always
    healthcheck:
      test: [CMD, etcdctl, endpoint, health]
      interval: 10s
      retries: 6
      start_period: 2m
    deploy:
      replicas: 3

volumes:
  data:
    name: "etcd-{{.Task.Slot}}"
