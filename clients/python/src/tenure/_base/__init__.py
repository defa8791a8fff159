"""The lowest layer: stored values, the host process, and small helpers. It knows no sidecar."""
