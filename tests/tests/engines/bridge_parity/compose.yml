# Every container only sleeps. The test opens the servers' and the clients' sockets in their network namespaces.
name: app
x-container: &container { image: stand-in, stop_signal: KILL }

services:
  server:
    <<: *container
    container_name: server
    hostname: myhost
    domainname: dom.example
    networks:
      main:
        aliases: [alias, Mixed.Case.example, both]
        mac_address: "02:aa:00:00:00:01"
        link_local_ips: [169.254.7.7]
    ports:
      - 8080:80
      - 8080:80/udp
      - 127.0.0.1:8081:80
      - 192.0.2.1:8082:80
      - 8083:81
      - 8084:82
      - "[::1]:8085:80"
  dual-server:
    <<: *container
    container_name: dual-server
    networks: [dual]
    ports: ["8180:80", "8180:80/udp", "8184:82", "[2001:db8::1]:8182:80"]
  inner-server:
    <<: *container
    container_name: inner-server
    networks: [inner, auto]
    ports: ["8480:80"]
  multi:
    <<: *container
    container_name: multi
    networks: { main: { aliases: [both] }, small: {} }
  on-lan:
    <<: *container
    container_name: on-lan
    networks: { main: {}, lan: { ipv4_address: 192.0.2.200 } }
  web:
    <<: *container
    networks: [auto]
  neighbour:
    <<: *container
    networks: { main: { link_local_ips: [169.254.9.9] } }

  # On netnode, these services run on the second host.
  client:
    <<: *container
    networks: { main: { link_local_ips: [169.254.8.8] } }
    extra_hosts: ["host.docker.internal:host-gateway"]
    dns_search: [corp.example]
  dual-client:
    <<: *container
    networks: { dual: {} }
    dns_opt: ["ndots:5"]
    dns_search: [corp.example]
  inner-client:
    <<: *container
    networks: [inner]
  auto-client:
    <<: *container
    networks: [auto]

networks:
  main:
    ipam: { config: [{ subnet: 172.30.4.0/24, gateway: 172.30.4.1 }] }
  dual:
    enable_ipv6: true
    ipam:
      config:
        - { subnet: 172.30.6.0/24, gateway: 172.30.6.1 }
        - { subnet: "fd00:30:6::/64", gateway: "fd00:30:6::1" }
  inner:
    internal: true
    ipam: { config: [{ subnet: 172.30.9.0/24, gateway: 172.30.9.1 }] }
  auto: {}
  small:
    driver_opts: { com.docker.network.driver.mtu: "1300" }
  lan:
    external: true
