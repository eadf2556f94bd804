# Authentik, where the shared network comes first by name. The other stack's database wins, on Docker too.
# external: proxy
# second host: 2
services:
  server: { image: authentik, networks: [default, proxy] }
  postgresql: { image: postgres }
networks:
  proxy: { external: true }
---
services:
  postgresql: { image: postgres, networks: [proxy] }
networks:
  proxy: { external: true }
