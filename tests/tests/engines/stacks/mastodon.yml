# Mastodon: the database is on an internal network, which the proxy can't see.
# netnode: external_network internal_network
# second host: db proxy
services:
  proxy: { image: nginx, networks: [external_network] }
  web: { image: mastodon, networks: [external_network, internal_network], ports: ["127.0.0.1:3000:80"] }
  db: { image: postgres, networks: [internal_network] }
networks:
  external_network: {}
  internal_network: { internal: true }
