"""Limits on how fast runs start and how much they use: the start rate, and the limits that jobs share."""
