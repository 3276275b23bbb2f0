services:
  sshd:
    image: programs:1
    entrypoint: /entrypoint.sh
    command: /usr/sbin/sshd -D -e
    environment: {USER_NAME: alice, USER_PASSWORD: example}
    volumes: ["./entrypoint.sh:/entrypoint.sh:ro", "home:/home"]
volumes:
  home:
