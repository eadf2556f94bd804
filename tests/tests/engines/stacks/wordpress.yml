# WordPress with a link that renames its database.
# netnode: default
# ask: mysql
services:
  wordpress: { image: wordpress, links: ["db:mysql"], ports: ["127.0.0.1:8080:80"] }
  db: { image: mysql }
