"""Scheduled jobs: their definitions, their occurrences, and the runs that attempt them."""
