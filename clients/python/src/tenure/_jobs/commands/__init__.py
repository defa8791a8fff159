"""Runs commands under a guard process, for `Run.command`, ``tenure worker`` and ``tenure lock``."""
