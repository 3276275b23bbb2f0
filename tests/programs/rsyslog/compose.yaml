services:
  syslog:
    image: programs:1
    command: rsyslogd -n
    configs: [{source: inputs, target: /etc/rsyslog.d/inputs.conf}]
configs:
  inputs:
    content: |
      module(load="imudp")
      module(load="imtcp")
      input(type="imudp" port="514")
      input(type="imtcp" port="514")
