# MinIO checks its health by its own name, and buckets are subdomains.
# netnode: default
services:
  minio:
    image: minio
    healthcheck: { test: "wget -qO- http://minio/", interval: 1s }
    networks: { default: { aliases: [photos.minio, s3.example.test] } }
  mc: { image: mc, depends_on: { minio: { condition: service_healthy } } }
