# Immich: every service has a container name with underscores.
# netnode: default
# second host: immich-machine-learning
services:
  immich-server: { image: immich-server, container_name: immich_server, ports: ["2283:80"] }
  immich-machine-learning: { image: immich-machine-learning, container_name: immich_machine_learning }
  database: { image: postgres, container_name: immich_postgres }
