"""Serves jobs: starts handlers, stops them, and reports their outcomes."""
