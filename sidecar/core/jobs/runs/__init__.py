"""Runs. A run is one attempt at an occurrence by one session, which is called its holder."""
