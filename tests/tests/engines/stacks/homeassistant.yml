# Home Assistant on the host's network, beside containers that it reaches by published ports.
# netnode: default
# ask: localhost:1883
services:
  homeassistant: { image: home-assistant, network_mode: host, environment: { LISTEN: "8123" } }
  mosquitto: { image: mosquitto, container_name: MQTT, ports: ["1883:80"] }
  zigbee2mqtt: { image: zigbee2mqtt }
