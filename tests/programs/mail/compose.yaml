services:
  postfix:
    image: programs:1
    entrypoint: /entrypoint.sh
    command: postfix start-fg
    init: true
    volumes: ["./entrypoint.sh:/entrypoint.sh:ro", "mail:/var/mail", "queue:/var/spool/postfix"]
  dovecot:
    image: programs:1
    entrypoint: /entrypoint.sh
    command: dovecot -F
    configs: [{source: dovecot, target: /etc/dovecot/local.conf}]
    volumes: ["./entrypoint.sh:/entrypoint.sh:ro", "mail:/var/mail"]
configs:
  dovecot:
    content: |
      log_path = /dev/stderr
volumes: {mail: {}, queue: {}}
