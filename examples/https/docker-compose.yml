# Two HTTPS sites behind Caddy, which obtains and renews their certificates with ACME.
#
# Point the DNS records of both sites at the workers, and deploy with:
#   SHOP_HOST=shop.example.com BLOG_HOST=blog.example.com bulkhead stack deploy https

services:
  caddy:
    image: ${CADDY_IMAGE:-caddy:2}
    # Every worker accepts these ports. The certificate authority validates the sites through them.
    ports: ["80:80", "443:443"]
    restart: always
    environment:
      SHOP_HOST: ${SHOP_HOST:?set it to the DNS name of the shop}
      BLOG_HOST: ${BLOG_HOST:?set it to the DNS name of the blog}
      ACME_DIRECTORY: https://${ACME_SERVER:-acme-v02.api.letsencrypt.org:443}${ACME_PATH:-/directory}
    # Egress is blocked by default. Caddy needs only the certificate authority.
    x-egress: ["${ACME_SERVER:-acme-v02.api.letsencrypt.org:443}"]
    configs:
      - source: caddyfile
        target: /etc/caddy/Caddyfile
    # The volume keeps the keys and certificates, so a restart does not count against the authority's rate limits.
    volumes:
      - certificates:/data
    networks: [shop, blog]

  # Each site has its own network, so the sites cannot connect to each other.
  shop:
    image: web:1
    restart: always
    networks: [shop]
    deploy:
      replicas: 2

  blog:
    image: web:1
    restart: always
    networks: [blog]

configs:
  caddyfile:
    file: Caddyfile

volumes:
  certificates:

networks:
  shop:
  blog:
