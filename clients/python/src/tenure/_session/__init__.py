"""The session layer: the connection to a sidecar, and the leases and records that a session holds."""
