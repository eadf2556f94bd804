# Authentik, where the shared network comes first by name. The other stack's database wins, on Docker too.
# netnode would prefer the project's own service, so the label leaves the database without a service.
# external: proxy
# second host: 2
services:
  server: { image: authentik, networks: [default, proxy] }
  postgresql: { image: postgres, labels: { netnode.service: "" } }
networks:
  proxy: { external: true }
---
services:
  postgresql: { image: postgres, networks: [proxy] }
networks:
  proxy: { external: true }
