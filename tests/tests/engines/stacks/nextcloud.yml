# Nextcloud: one default network, and a cron container beside the application.
# netnode: default
# second host: db redis
services:
  app: { image: nextcloud, ports: ["8080:80"], depends_on: [db, redis] }
  cron: { image: nextcloud }
  db: { image: mariadb }
  redis: { image: redis }
