"""Leader election: campaigns and their terms. It needs only a session."""
