services:
  broker:
    image: programs:1
    command: mosquitto -c /mosquitto.conf
    configs: [{source: broker, target: /mosquitto.conf}]
    volumes: ["data:/var/lib/mosquitto"]
configs:
  broker:
    content: |
      listener 1883
      allow_anonymous true
      persistence true
      persistence_location /var/lib/mosquitto/
volumes:
  data:
