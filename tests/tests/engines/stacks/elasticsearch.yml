# Elasticsearch: two services share an alias for discovery.
# netnode: default
# second host: es02
services:
  es01: { image: elasticsearch, networks: { default: { aliases: [elasticsearch] } } }
  es02: { image: elasticsearch, networks: { default: { aliases: [elasticsearch] } } }
  kibana: { image: kibana }
