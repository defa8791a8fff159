"""Finding and repairing a node whose state differs from the others."""
