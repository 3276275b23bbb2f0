services:
  server:
    image: programs:1
    user: nobody
    init: true
    command: python3 /app/server.py
    volumes: ["./server.py:/app/server.py:ro"]
    deploy: {replicas: 3, endpoint_mode: dnsrr}
  client:
    volumes: ["./client.py:/app/client.py:ro"]
