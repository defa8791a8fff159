# A cluster of three sidecars to try an agent against:
#
#   docker compose -f examples/compose.yaml up --build
#   docker compose -f examples/compose.yaml exec n1 tenure status
#
# To connect an agent, mount the volume n1-socket, n2-socket or n3-socket at /run/tenure. That socket grants the agent
# role only. The operator socket stays inside the sidecar's container. Give the agent `stop_grace_period: 30s`,
# because it lets its runs finish, and Docker would kill it after 10 s.
name: tenure

x-sidecar: &sidecar
  image: tenure:0.6.0
  depends_on:
    certificates: {condition: service_completed_successfully}
  # Slightly longer than drain_timeout_ms.
  stop_grace_period: 30s
  restart: unless-stopped
  # After wrong settings, or a store that this node must not use, the container turns unhealthy and does not restart.
  entrypoint: [serve-or-wait]
  command: [serve]

x-environment: &environment
  TENURE_CLUSTER_ID: demo
  TENURE_PEERS: n1=n1:7070,n2=n2:7070,n3=n3:7070
  TENURE_PEER_LISTEN: 0.0.0.0:7070
  TENURE_PEER_TLS_CA: /certificates/ca.pem
  # Creates the cluster when all nodes in TENURE_PEERS are empty. Remove it if you add voters that are not listed there.
  TENURE_BOOTSTRAP: "true"
  # /metrics needs no credentials and covers all tenants, so agents on this network must not reach it.
  TENURE_HTTP_LISTEN: 127.0.0.1:8321

services:
  # Issues the certificates, and renews them if they expire soon. This service also builds the image, and the others
  # wait for it. It writes to the image's data directory, because the image's user owns that directory.
  certificates:
    build: ..
    image: tenure:0.6.0
    command: [certs, n1, n2, n3, --cluster, demo, --out, /var/lib/tenure]
    healthcheck: {disable: true}
    volumes:
      - certificates:/var/lib/tenure

  n1:
    <<: *sidecar
    environment:
      <<: *environment
      TENURE_NODE_ID: n1
      TENURE_PEER_TLS_CERT: /certificates/n1.pem
      TENURE_PEER_TLS_KEY: /certificates/n1.key
    volumes:
      - n1-data:/var/lib/tenure
      - n1-socket:/run/tenure
      - certificates:/certificates:ro

  n2:
    <<: *sidecar
    environment:
      <<: *environment
      TENURE_NODE_ID: n2
      TENURE_PEER_TLS_CERT: /certificates/n2.pem
      TENURE_PEER_TLS_KEY: /certificates/n2.key
    volumes:
      - n2-data:/var/lib/tenure
      - n2-socket:/run/tenure
      - certificates:/certificates:ro

  n3:
    <<: *sidecar
    environment:
      <<: *environment
      TENURE_NODE_ID: n3
      TENURE_PEER_TLS_CERT: /certificates/n3.pem
      TENURE_PEER_TLS_KEY: /certificates/n3.key
    volumes:
      - n3-data:/var/lib/tenure
      - n3-socket:/run/tenure
      - certificates:/certificates:ro

volumes:
  certificates:
  n1-data:
  n1-socket:
  n2-data:
  n2-socket:
  n3-data:
  n3-socket:
