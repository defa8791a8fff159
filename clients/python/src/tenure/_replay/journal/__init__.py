"""The journal of an occurrence, and the order in which a replay follows it."""
