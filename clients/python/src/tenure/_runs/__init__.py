"""The runs layer: starts handlers, stops them, and reports their outcomes. Extensions attach in active_run.py."""
