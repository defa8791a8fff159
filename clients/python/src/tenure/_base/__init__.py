"""The lowest layer: errors, the host process, and small helpers. It knows no sidecar."""
