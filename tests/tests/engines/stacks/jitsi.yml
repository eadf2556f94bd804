# Jitsi Meet: the network and the aliases have dots in their names.
# netnode: meet.jitsi
# second host: prosody
services:
  web: { image: jitsi-web, networks: { meet.jitsi: {} }, ports: ["8000:80"] }
  prosody: { image: jitsi-prosody, networks: { meet.jitsi: { aliases: [xmpp.meet.jitsi] } } }
networks:
  meet.jitsi: {}
