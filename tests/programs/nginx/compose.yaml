services:
  web:
    image: programs:1
    command: nginx -g 'daemon off;'
    stop_signal: SIGQUIT
    configs: [{source: site, target: /etc/nginx/conf.d/site.conf}]
    depends_on: [php]
  php:
    image: programs:1
    command: php-fpm8.2 --nodaemonize --fpm-config /etc/fpm.conf
    configs: [{source: fpm, target: /etc/fpm.conf}, {source: page, target: /srv/index.php}]
configs:
  site:
    content: |
      server {
        listen 8080 reuseport;
        listen [::]:8080;
        access_log /dev/stdout;
        client_max_body_size 8m;
        resolver 127.0.0.11;
        location /files/ { alias /usr/bin/; aio threads; }
        location / {
          set $$backend php:9000;
          include fastcgi_params;
          fastcgi_param SCRIPT_FILENAME /srv/index.php;
          fastcgi_pass $$backend;
        }
      }
  fpm:
    content: |
      [global]
      error_log = /proc/self/fd/2
      [www]
      user = www-data
      listen = 9000
      pm = static
      pm.max_children = 2
  page:
    content: <?php echo md5(file_get_contents('php://input'));
