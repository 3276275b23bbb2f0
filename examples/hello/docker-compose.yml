# A replicated web service behind a published port. examples/README.md explains how to deploy it.
services:
  web:
    image: web:1
    restart: always
    # Every worker opens port 8080 and balances connections over the replicas.
    ports: ["8080:80"]
    deploy:
      replicas: 3
      # An update starts each new task before it stops the old one, and rolls back if the new tasks fail.
      update_config:
        order: start-first
        failure_action: rollback
