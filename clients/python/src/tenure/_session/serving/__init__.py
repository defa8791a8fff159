"""Runs a program's functions until a shutdown. Election and jobs both attach here."""
