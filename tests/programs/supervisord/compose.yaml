services:
  app:
    image: programs:1
    command: supervisord --nodaemon -c /etc/supervisor/supervisord.conf
    configs: [{source: web, target: /etc/supervisor/conf.d/web.conf}]
configs:
  web:
    content: |
      [program:web]
      command = gunicorn --bind :8000 --worker-tmp-dir /dev/shm --access-logfile - wsgiref.simple_server:demo_app
      user = www-data
      autorestart = true
      stdout_logfile = /dev/stdout
      stdout_logfile_maxbytes = 0
