"""Durable calls: the engine of steps, effects and approvals. It attaches to a run, and knows no model."""
