services:
  monitor:
    image: programs:1
    user: nobody
    command: tini -- sleep infinity
