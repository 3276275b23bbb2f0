<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Bulkhead worker</short>
  <description>Service traffic and volume replication from other workers, over mutual TLS.</description>
  <port protocol="tcp" port="7442"/>
  <port protocol="tcp" port="7444"/>
</service>
