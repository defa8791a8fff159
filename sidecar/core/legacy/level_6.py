"""Feature level 6, of release 0.6.0.

Features that level 6 lacks
  * DOUBTFUL_SUCCESSES: the notices of a success are only in the call log, and the overview shows none.
  * VOTER_ALERTS: no webhook is notified of a voter that is lost or has stopped making progress.
"""
