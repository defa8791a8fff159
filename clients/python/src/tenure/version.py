"""The version of both the client and the sidecar package."""

__version__ = "0.11.0"
