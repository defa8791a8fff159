# Overrides examples/compose.yaml. Six emulated containers cannot keep the default timing.
services:
  n1: &slow
    healthcheck: {disable: true}
    environment: {TENURE_HEARTBEAT_MS: "1000", TENURE_ELECTION_MIN_MS: "6000", TENURE_ELECTION_MAX_MS: "12000"}
  n2: *slow
  n3: *slow
