"""Counts what model calls cost."""
