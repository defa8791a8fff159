"""The API layer: checks arguments, wires the lower layers together, and keeps the older forms working."""
