# Pi-hole and Unbound with fixed addresses.
# netnode: dns
# second host: unbound
# ask: 10.99.0.2 10.99.0.3 upstream
services:
  pihole:
    image: pihole
    extra_hosts: ["upstream:10.99.0.3"]
    networks: { dns: { ipv4_address: 10.99.0.2 } }
  unbound: { image: unbound, networks: { dns: { ipv4_address: 10.99.0.3 } } }
networks:
  dns: { ipam: { config: [{ subnet: 10.99.0.0/24 }] } }
