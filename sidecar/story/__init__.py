"""The story of an occurrence, built from API messages. The sidecar serves it, and the CLI can build it too."""
