# Paperless-ngx on Docker's own network and a shared proxy network, where another stack has a service of the same name.
# external: traefik
# second host: 2
services:
  webserver: { image: paperless-ngx, networks: [default, traefik] }
  redis: { image: redis }
networks:
  traefik: { external: true }
---
services:
  redis: { image: redis, networks: [traefik] }
networks:
  traefik: { external: true }
