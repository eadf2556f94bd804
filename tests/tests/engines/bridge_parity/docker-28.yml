# The keys that Docker 26 and its Compose don't have.
services:
  v6-server:
    image: stand-in
    stop_signal: KILL
    container_name: v6-server
    networks: [only6]
    ports: ["[::]:8280:80"]
    labels: { netnode.egress: "::/0" }
  v6-client:
    image: stand-in
    stop_signal: KILL
    container_name: v6-client
    networks: [only6]
  dual-client:
    networks: { only6: {} }
  multi:
    networks:
      main:
        interface_name: back0
        driver_opts: { com.docker.network.endpoint.sysctls: net.ipv4.conf.IFNAME.log_martians=1 }
      small: { gw_priority: 10 }
  on-lan:
    networks: { main: { gw_priority: 10 } }

networks:
  only6:
    enable_ipv4: false
    enable_ipv6: true
    ipam: { config: [{ subnet: "fd00:30:66::/64", gateway: "fd00:30:66::1" }] }
