"""Threads, signals, forks, and all code that depends on Python's internals."""
