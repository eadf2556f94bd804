# Kafka listens on its own service name from its first instruction on.
# netnode: default
# second host: ui
services:
  kafka:
    image: kafka
    command: sh -c 'hostname > /www/index.html; exec httpd -f -h /www -p $$(nslookup -type=a kafka. | tail -n 2 | cut -d " " -f 2):80'
  ui: { image: kafka-ui, depends_on: [kafka] }
