# Outline: two networks have the name `cache`. The internal one comes last, although its name comes first.
# netnode: backend frontend
# second host: varnish
services:
  outline: { image: outline, networks: [backend, frontend] }
  redis: { image: redis, networks: { backend: { aliases: [cache] } } }
  varnish: { image: varnish, networks: { frontend: { aliases: [cache] } } }
networks:
  backend: { internal: true }
  frontend: {}
