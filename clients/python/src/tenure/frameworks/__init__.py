"""Adapters that make the agent loop of a framework durable. Each module imports its framework."""
