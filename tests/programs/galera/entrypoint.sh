#!/bin/sh -e
install -d -o mysql -g mysql /run/mysqld /var/lib/mysql
[ -d /var/lib/mysql/mysql ] || gosu mysql mariadb-install-db --skip-test-db --wsrep-on=OFF
exec gosu mysql "$@"
