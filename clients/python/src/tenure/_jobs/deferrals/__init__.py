"""Finds the deferral behind an error, and holds the shared limit that it is about."""
