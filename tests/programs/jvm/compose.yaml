services:
  app:
    image: programs:1
    user: "1000"
    command: java -XX:MaxRAMPercentage=50 -Djna.tmpdir=/tmp -cp /usr/share/java/jna.jar /app/Server.java
    volumes: ["./Server.java:/app/Server.java:ro"]
    mem_limit: 512m
