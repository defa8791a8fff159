"""The API layer: checks arguments, and wires the lower layers together."""
