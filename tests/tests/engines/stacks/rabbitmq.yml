# A RabbitMQ cluster, whose members find each other by host name.
# netnode: default
# second host: two
# ask: rabbit-2.mq.test
services:
  one: { image: rabbitmq, hostname: Rabbit-1 }
  two: { image: rabbitmq, hostname: rabbit-2, domainname: mq.test }
