#!/bin/sh -e
export PGDATA=/var/lib/postgresql/data
install -d -o postgres -m 700 $PGDATA
install -d -o postgres -m 3775 /run/postgresql
if [ -n "$PRIMARY" ]; then
    gosu postgres pg_basebackup --host "$PRIMARY" --pgdata $PGDATA --write-recovery-conf --checkpoint fast --no-sync
else
    gosu postgres initdb --no-sync
    printf 'host %s all samenet trust\n' all replication >>$PGDATA/pg_hba.conf
fi
exec gosu postgres "$@"
