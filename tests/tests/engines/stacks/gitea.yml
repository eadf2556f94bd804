# Gitea, whose own network has a higher priority than the shared one.
# netnode would prefer the project's own service, so the label leaves the database without a service.
# docker 28 only
# external: proxy
# second host: 2
services:
  server: { image: gitea, networks: { gitea: { gw_priority: 1 }, proxy: {} } }
  runner: { image: act-runner, networks: { gitea: {}, proxy: { gw_priority: 1 } } }
  db: { image: postgres, networks: [gitea], labels: { netnode.service: "" } }
networks:
  gitea: {}
  proxy: { external: true }
---
services:
  db: { image: postgres, networks: [proxy] }
networks:
  proxy: { external: true }
