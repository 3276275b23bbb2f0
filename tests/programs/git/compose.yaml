services:
  git:
    image: programs:1
    user: www-data
    init: true
    command: sh -c 'git init --bare -b main /tmp/site.git && exec git daemon --base-path=/tmp --export-all --enable=receive-pack'
