services:
  cache:
    image: programs:1
    user: memcache
    command: memcached --conn-limit 4096
