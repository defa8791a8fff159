"""Idempotency records: beginning an attempt at a key, and ending it with an outcome."""
