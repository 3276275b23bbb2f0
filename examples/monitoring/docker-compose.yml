# An agent on every worker, and a monitoring server that discovers the agents, as Prometheus does.

services:
  monitor:
    image: web:1
    restart: always
    ports: ["9090:80"]
    # Lets the server list the agents' tasks at tcp://cluster.internal:2375.
    x-cluster-api: true
    deploy:
      update_config:
        monitor: 1s

  agent:
    image: web:1
    restart: always
    deploy:
      mode: global
      update_config:
        monitor: 1s
