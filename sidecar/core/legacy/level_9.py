"""Feature level 9, of release 0.9.0.

Features that level 9 lacks
  * FIRST_TRIES: an effect's placement has no ``inputs``. Each attempt stores its own ``arguments``, even if an earlier
    try may have happened, and no record names that try.
"""
