x-redis: &redis
  image: programs:1
  user: redis
  working_dir: /var/lib/redis
  volumes: [/var/lib/redis]
  init: true
  restart: always
x-replica: &replica
  <<: *redis
  command: redis-server --protected-mode no --replicaof redis1 6379
  depends_on: [redis1]
x-sentinel: &sentinel
  <<: *redis
  command: sh -c 'cat /sentinel.conf >sentinel.conf && exec redis-sentinel sentinel.conf'
  configs: [{source: sentinel, target: /sentinel.conf}]
  depends_on: [redis1]
services:
  redis1:
    <<: *redis
    command: redis-server --protected-mode no
  redis2: *replica
  redis3: *replica
  sentinel1: *sentinel
  sentinel2: *sentinel
  sentinel3: *sentinel
configs:
  sentinel:
    content: |
      sentinel resolve-hostnames yes
      sentinel monitor main redis1 6379 2
      sentinel down-after-milliseconds main 5000
      sentinel failover-timeout main 15000
