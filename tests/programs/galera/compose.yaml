x-member: &member
  image: programs:1
  entrypoint: /entrypoint.sh
  command: mariadbd
  restart: always
  configs: [{source: galera, target: /etc/mysql/mariadb.conf.d/99-galera.cnf}]
  healthcheck:
    # A donor is healthy. Bulkhead would otherwise replace it during a slow state transfer.
    test: mariadb -e "SHOW STATUS LIKE 'wsrep_local_state_comment'" | grep -E 'Synced|Donor'
    interval: 3s
    start_period: 5m
services:
  db1:
    <<: *member
    command: mariadbd --wsrep-new-cluster
    volumes: ["./entrypoint.sh:/entrypoint.sh:ro", "db1:/var/lib/mysql"]
  db2:
    <<: *member
    volumes: ["./entrypoint.sh:/entrypoint.sh:ro", "db2:/var/lib/mysql"]
    depends_on: {db1: {condition: service_healthy}}
  db3:
    <<: *member
    volumes: ["./entrypoint.sh:/entrypoint.sh:ro", "db3:/var/lib/mysql"]
    depends_on: {db2: {condition: service_healthy}}
configs:
  galera:
    # Without wsrep_node_address, each member takes its address from its network interface.
    content: |
      [mariadbd]
      bind_address = 0.0.0.0
      binlog_format = row
      innodb_log_file_size = 8M
      wsrep_on = ON
      wsrep_provider = /usr/lib/galera/libgalera_smm.so
      wsrep_provider_options = gcache.size=8M
      wsrep_cluster_address = gcomm://db1,db2,db3
volumes: {db1: {}, db2: {}, db3: {}}
