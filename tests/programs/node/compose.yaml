services:
  app:
    image: programs:1
    user: "1000"
    init: true
    command: node /app/server.js
    volumes: ["./server.js:/app/server.js:ro"]
