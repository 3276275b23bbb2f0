x-server: &server
  image: programs:1
  command: nats-server --http_port 8222 --cluster_name shop --cluster nats://0.0.0.0:6222 --routes nats://seed:6222
services:
  seed: *server
  nats1: *server
  nats2: *server
  subscriber:
    image: programs:1
    init: true
    command: [sh, -c, 'while sleep 1; do printf "SUB orders 1\r\n" | nc nats2 4222; done']
