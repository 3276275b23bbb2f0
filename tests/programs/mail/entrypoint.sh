#!/bin/sh -e
useradd --create-home alice
echo alice:example | chpasswd
[ "$1" != postfix ] || postconf maillog_file=/dev/stdout myhostname=mail.test mydestination=mail.test
exec "$@"
