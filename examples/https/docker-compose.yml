# An HTTPS site with a rewrite and a password. Bulkhead obtains the certificate and ends TLS, and Caddy applies the rules.
# A site without such rules needs only `x-ingress`: see docs/how-to/serve-an-https-site.md.
#
#   PASSWORD_HASH=$(caddy hash-password) SITE_HOST=shop.example.com bulkhead stack deploy https

services:
  # Caddy has no state, so its replicas can run on any workers.
  caddy:
    image: ${CADDY_IMAGE:-caddy:2}
    x-ingress: ["${SITE_HOST:-shop.localhost}:80"]
    restart: always
    configs:
      - source: caddyfile
        target: /etc/caddy/Caddyfile
    secrets: [password-hash]
    command: [sh, -c, 'PASSWORD_HASH=$$(cat /run/secrets/password-hash) exec caddy run --config /etc/caddy/Caddyfile']
    networks: [shop, admin]
    deploy:
      replicas: 2

  # Each application has its own network, so the shop cannot bypass the password.
  shop:
    image: web:1
    restart: always
    networks: [shop]
    deploy:
      replicas: 2

  admin:
    image: web:1
    restart: always
    networks: [admin]

configs:
  caddyfile:
    file: Caddyfile

secrets:
  password-hash:
    environment: PASSWORD_HASH

networks:
  shop:
  admin:
