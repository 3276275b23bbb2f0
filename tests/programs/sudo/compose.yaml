services:
  app:
    image: programs:1
    command: sudo --user www-data --preserve-env=GREETING sh -c 'echo "$$GREETING $$(whoami)" >index.html && exec python3 -m http.server'
    working_dir: /tmp
    environment: {GREETING: hello}
