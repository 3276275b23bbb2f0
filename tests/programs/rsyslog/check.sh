# shellcheck shell=bash
# rsyslog receives messages over UDP, TCP and the socket /dev/log, which it creates.
is_delivered() { inside "$2" logger "${@:3}" "sent over $1" && inside syslog grep "sent over $1" /var/log/syslog; }
eventually "UDP works" is_delivered UDP client --server syslog --udp
eventually "TCP works" is_delivered TCP client --server syslog --tcp --port 514
eventually "/dev/log works" is_delivered /dev/log syslog --socket-errors=on
