# Three tiers with least privilege: `web` can reach only `api`, and only `api` can reach `db`.
# examples/README.md explains how to deploy it.
services:
  web:
    image: web:1
    restart: always
    ports: ["8080:80"]
    networks: [front]
    depends_on: [api]

  api:
    image: web:1
    restart: always
    networks: [front, back]
    # Only the workers that run `api` or `db` receive this secret. Tasks read it at /run/secrets/db-password.
    secrets: [db-password]
    depends_on: [db]
    deploy:
      replicas: 2

  db:
    image: web:1
    restart: always
    networks: [back]
    secrets: [db-password]
    # The volume stays on one node, and `db` always runs there.
    volumes: ["data:/data"]

networks:
  front: {}
  back: {}

secrets:
  # The file holds a sample value. Keep real secrets out of version control.
  db-password: {file: ./db-password.txt}

volumes:
  data:
