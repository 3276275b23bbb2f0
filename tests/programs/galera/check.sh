# shellcheck shell=bash
# Two members join by state transfer. Each member reads the writes of all, also after a restart.
sql() { inside "$1" mariadb --skip-column-names -e "$2"; }
eventually "the cluster has three members" prints $'wsrep_cluster_size\t3' sql db3 "SHOW STATUS LIKE 'wsrep_cluster_size'"
sql db1 'CREATE DATABASE shop; CREATE TABLE shop.orders (id INT PRIMARY KEY)'
for number in 1 2 3; do
    eventually "db$number accepts a write" sql "db$number" "REPLACE INTO shop.orders VALUES ($number)"
done
# The restart resets this variable.
sql db3 'SET GLOBAL max_connections = 77; SHUTDOWN'
sql db2 'INSERT INTO shop.orders VALUES (4)'
eventually "db3 has restarted" prints 0 sql db3 'SELECT @@max_connections = 77'
for member in db1 db2 db3; do
    eventually "$member has all rows" prints 1,2,3,4 sql $member 'SELECT GROUP_CONCAT(id ORDER BY id) FROM shop.orders'
done
