# A voting application: `vote` puts each vote into `queue`, `worker` moves it to `db`, and `result` shows the totals.
# It has the weaknesses that docs/tutorials/chaos-test.md finds. `build-image.sh` builds its image.
name: voting

services:
  vote:
    image: voting:1
    restart: always
    command: [httpd, -f, -p, "8000", -h, /app/vote]
    ports: ["8080:8000"]
    networks: [front]

  queue:
    image: voting:1
    restart: always
    command: [redis-server, --protected-mode, "no", --save, ""]
    networks: [front]

  worker:
    image: voting:1
    restart: always
    command: [/app/worker.sh]
    networks: [front, back]

  db:
    image: voting:1
    restart: always
    command: [redis-server, --protected-mode, "no", --dir, /data, --appendonly, "yes", --appendfsync, always]
    volumes: ["db:/data"]
    networks: [back]

  result:
    image: voting:1
    restart: always
    command: [httpd, -f, -p, "8000", -h, /app/result]
    ports: ["8081:8000"]
    networks: [back]

networks:
  front: {}
  back: {}

volumes:
  db:
