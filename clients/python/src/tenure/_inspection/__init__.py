"""Inspects the values and errors of users and their libraries. It knows nothing of replay, which is built on it."""
