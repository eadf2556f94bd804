# n8n with two workers and search options.
# netnode: default
# second host: worker
services:
  n8n: { image: n8n, dns_search: [example.test], dns_opt: ["ndots:1"] }
  worker: { image: n8n, deploy: { replicas: 2 } }
