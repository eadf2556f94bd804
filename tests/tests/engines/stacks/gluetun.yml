# qBittorrent in the network namespace of a VPN container.
# netnode: default
# second host: sonarr
# ask: gluetun:81 localhost:81 qbittorrent
services:
  gluetun: { image: gluetun, ports: ["8081:81"] }
  qbittorrent: { image: qbittorrent, network_mode: "service:gluetun", environment: { LISTEN: "81" } }
  sonarr: { image: sonarr }
