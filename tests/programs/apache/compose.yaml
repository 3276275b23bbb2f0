services:
  web:
    image: programs:1
    command: apache2ctl -D FOREGROUND
    init: true
    configs: [{source: page, target: /var/www/html/visits.php}]
configs:
  page:
    content: <?php session_start(); echo exec('whoami'), ' ', @++$$_SESSION['visits'];
