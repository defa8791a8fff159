"""Stores a call's changes (changes/) with its outcome, and makes them again in a replay."""
