"""Reads the errors and responses of other libraries, without importing them. Nothing here acts, or knows a run."""
