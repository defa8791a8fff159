"""Benchmarks of long-lived agent work in both clients: replays, and a soak with deploys."""
