services:
  dns:
    image: programs:1
    command: unbound -d -c /etc/unbound.conf
    configs: [{source: unbound, target: /etc/unbound.conf}]
configs:
  unbound:
    content: |
      server:
        interface: 0.0.0.0
        access-control: 0.0.0.0/0 allow
        use-syslog: no
        local-zone: "." static
        local-data: 'shop.test. TXT "open"'
