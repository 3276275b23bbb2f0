# shellcheck shell=bash
# PostgreSQL admits clients from its own subnet, streams to a standby, and runs a parallel query in shared memory.
sql() { client psql --host "$1" --username postgres --quiet --no-align --tuples-only --command "$2"; }
eventually "the primary answers" sql primary 'SELECT 1'
sql primary 'CREATE TABLE numbers AS SELECT generate_series(1, 1000) AS n'
eventually "the standby has the rows" prints 500500 sql standby 'SELECT sum(n) FROM numbers'
matches 'Workers Launched: 1' sql primary 'SET force_parallel_mode = on; EXPLAIN ANALYZE SELECT sum(n) FROM numbers'
