# Merged into the Compose file of each program.
services:
  client:
    image: programs:1
    command: sleep infinity
    init: true
networks:
  default:
    internal: true
