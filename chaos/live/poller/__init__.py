"""The poller of the election guide, its replicas, and the inbox that they read."""
