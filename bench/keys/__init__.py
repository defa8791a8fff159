"""Millions of stored keys: memory, pauses, restarts and speed, beside Redis and Postgres."""
