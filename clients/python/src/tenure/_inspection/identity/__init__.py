"""Identifies a call by its arguments, in a way that is the same in every attempt."""
