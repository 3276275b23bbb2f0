services:
  app:
    image: programs:1
    # s6-overlay also copies its service directories to /run, and executes them there.
    command: sh -c 'install -D /etc/run-web /run/service/web/run && exec s6-svscan /run/service'
    configs: [{source: web, target: /etc/run-web}]
configs:
  web:
    content: |
      #!/bin/sh
      echo $$$$ >/srv/pid
      exec s6-setuidgid www-data python3 -m http.server --directory /srv 80
