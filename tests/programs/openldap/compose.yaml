services:
  ldap:
    image: programs:1
    command: slapd -d none -f /etc/slapd.conf -u openldap -g openldap
    ulimits: {nofile: 1024}
    configs: [{source: slapd, target: /etc/slapd.conf}]
    volumes: ["data:/var/lib/ldap"]
configs:
  slapd:
    content: |
      include /etc/ldap/schema/core.schema
      moduleload back_mdb
      database mdb
      directory /var/lib/ldap
      suffix o=shop
      rootdn cn=admin,o=shop
      rootpw example
volumes:
  data:
