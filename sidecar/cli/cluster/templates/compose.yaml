# In this directory, on the node's host: docker compose up --detach
# An agent's container mounts the volume tenure-socket at /run/tenure, and joins the group 10001.
# Give it `stop_grace_period: 30s` too, because it lets its runs finish, and Docker would kill it after 10 s.
name: tenure

services:
  # Gives the image's user the keys and the directories, and exits.
  prepare:
    image: &image tenure:$version
    pull_policy: never
    network_mode: none
    user: "0"
    entrypoint: [sh, -c, "chown -hR 10001 /etc/tenure/*.key /var/lib/tenure* && chmod 700 /var/lib/tenure*"]
    volumes:
      - .:/etc/tenure
      - &data /var/lib/tenure:/var/lib/tenure
      - &backups /var/lib/tenure-backups:/var/lib/tenure-backups

  sidecar:
    image: *image
    pull_policy: never
    depends_on:
      prepare: {condition: service_completed_successfully}
    network_mode: host
    environment: {TENURE_CONFIG: /etc/tenure/tenure.toml}
    read_only: true
    restart: unless-stopped
    # After wrong settings, or a store that this node must not use, the container turns unhealthy and does not restart.
    entrypoint: [serve-or-wait]
    command: [serve]
    # A little more than drain_timeout_ms.
    stop_grace_period: 30s
    volumes:
      - .:/etc/tenure:ro
      - *data
      - *backups
      - socket:/run/tenure

volumes:
  socket: {name: tenure-socket}
