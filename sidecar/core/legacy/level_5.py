"""Feature level 5, of release 0.5.0.

Features that level 5 lacks
  * CHECKSUMS: the log has no checksums of outcomes, so only the periodic comparison finds a node that has diverged.
"""
