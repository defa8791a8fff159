"""The mechanism behind the adapters in frameworks/: an agent loop as steps and effects."""
