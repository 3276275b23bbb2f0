services:
  proxy:
    image: programs:1
    user: haproxy
    command: haproxy -W -db -f /etc/haproxy.cfg
    stop_signal: SIGUSR1
    configs: [{source: haproxy, target: /etc/haproxy.cfg}]
  web:
    image: programs:1
    init: true
    command: python3 -m http.server --directory /etc
    deploy: {replicas: 2, endpoint_mode: dnsrr}
configs:
  haproxy:
    content: |
      global
        maxconn 4096
      resolvers docker
        nameserver embedded 127.0.0.11:53
      listen web
        bind :80
        mode http
        timeout connect 10s
        timeout client 1m
        timeout server 1m
        balance roundrobin
        http-response set-header Server %s
        server-template web 4 web:8000 check resolvers docker init-addr none
