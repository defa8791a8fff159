"""Stores what a call has changed in the state of its agent loop, and restores that in a replay."""
