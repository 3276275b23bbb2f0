# Three sites behind a reverse proxy that discovers them by label, as Traefik does.

x-update: &update
  monitor: 1s

services:
  proxy:
    image: web:1
    restart: always
    ports: ["8080:80"]
    # Replaces a bind mount of the Docker socket. The proxy can list services, tasks, nodes and networks at
    # tcp://cluster.internal:2375. It cannot change them, and it cannot read secrets or environment variables.
    x-cluster-api: true
    deploy:
      update_config: *update

  shop:
    image: web:1
    restart: always
    deploy:
      replicas: 2
      labels:
        site: shop.example.com
      update_config: *update

  blog:
    image: web:1
    restart: always
    deploy:
      labels:
        site: blog.example.com
      update_config: *update

  # The status page also has a port of its own, so that it is reachable when the proxy is down.
  status:
    image: web:1
    restart: always
    ports: ["8081:80"]
    deploy:
      labels:
        site: status.example.com
      update_config: *update
