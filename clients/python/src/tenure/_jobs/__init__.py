"""Jobs: starts handlers, stops them, and reports their outcomes. Durable calls attach through active_run.py."""
