# Three agents that elect a leader, each beside its own sidecar. In this directory:
#
#   docker compose up                          # after a change to the source, add --build
#   docker compose exec n1 tenure dashboard    # print a link to the dashboard
#   docker compose kill agent1                 # if it leads, a standby takes over
#   docker compose down --volumes              # remove the containers and their data
#
# To run your own agent, change `build` under agent1. If port 8322 is taken, set DASHBOARD_PORT.
name: tenure

x-sidecar: &sidecar
  image: tenure:0.11.0
  # Both images are built here. A registry's image of the same name would be somebody else's.
  pull_policy: never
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
  # /metrics needs no credentials and covers all tenants, so agents must not reach it.
  TENURE_HTTP_LISTEN: 127.0.0.1:8321

x-agent: &agent
  image: tenure-example-agent
  pull_policy: never
  # The group of the sidecar's socket, which grants only the agent role. The operator socket stays with the sidecar.
  group_add: ["10001"]
  # An agent needs only that socket. On the sidecars' network, it could read the dashboard.
  networks: [agents]
  # An agent lets its runs finish, and Docker would kill it after 10 s.
  stop_grace_period: 30s
  restart: unless-stopped

services:
  # Issues the certificates, and renews them if they expire soon. This service also builds the image, and the others
  # wait for it. It writes to the image's data directory, because the image's user owns that directory.
  certificates:
    build: ..
    image: tenure:0.11.0
    pull_policy: never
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
      TENURE_PAGE_LISTEN: 0.0.0.0:${DASHBOARD_PORT:-8322}
    # Reading the dashboard needs no credentials, so publish it only on loopback. Its link needs equal port numbers.
    ports: ["127.0.0.1:${DASHBOARD_PORT:-8322}:${DASHBOARD_PORT:-8322}"]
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

  agent1:
    <<: *agent
    build: {context: .., dockerfile: examples/agent/Dockerfile}
    hostname: agent1
    depends_on: [n1]
    volumes:
      - n1-socket:/run/tenure

  agent2:
    <<: *agent
    hostname: agent2
    depends_on: [n2]
    volumes:
      - n2-socket:/run/tenure

  agent3:
    <<: *agent
    hostname: agent3
    depends_on: [n3]
    volumes:
      - n3-socket:/run/tenure

networks:
  agents:

volumes:
  certificates:
  n1-data:
  n1-socket:
  n2-data:
  n2-socket:
  n3-data:
  n3-socket:
