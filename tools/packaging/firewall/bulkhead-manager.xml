<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Bulkhead manager</short>
  <description>Raft, worker sessions, joins and the API, over TLS.</description>
  <port protocol="tcp" port="7443"/>
</service>
