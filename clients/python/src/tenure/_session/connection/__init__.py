"""Keeps a session alive on a sidecar, across reconnects."""
