# Seafile, whose link must win over another stack's service of the same name on the shared network.
# external: proxy
# second host: 2
# Docker compares only the aliases of links with their case.
# differs: DB
services:
  seafile: { image: seafile, links: ["mariadb:db"], networks: [proxy] }
  mariadb: { image: mariadb, networks: [proxy] }
networks:
  proxy: { external: true }
---
services:
  db: { image: postgres, networks: [proxy] }
networks:
  proxy: { external: true }
