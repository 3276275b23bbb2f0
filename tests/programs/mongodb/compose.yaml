services:
  mongo:
    image: programs:1
    entrypoint: [sh, -c, 'chown 999:999 /data/db && exec gosu 999:999 "$$@"', "-"]
    command: mongod --replSet rs0 --bind_ip_all
    restart: always
    volumes: ["data:/data/db"]
volumes:
  data:
