"""Helpers for the host: the clock, the event loop, directories, lock files, DNS and signals."""
