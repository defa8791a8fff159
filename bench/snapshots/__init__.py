"""The benchmark of a follower that catches up through a large snapshot."""
