"""The cost of commits: the latency of calls in syncs and round trips, and the writes of an idle voter."""
