"""Feature level 8, of release 0.8.0.

Features that level 8 lacks
  * ENDED_OUTAGES: only progress ends a provider's outage, so a handler that polls has one outage for all its polls.
  * REJECTED_CALLS: a failure by a person's rejection is not marked. It counts toward ``pause_after_failures``, and as
    an undone trigger.
  * REMEMBERED_WAITS: the result of a unary request expires even while the request is queued. Its retry then takes a
    second position in a lease's queue, or takes from a shared limit twice. Raising the level restores no such result.
    The retry of a long claim may miss the run that an earlier try has received.
  * WAKES: nothing ends a deferral early.
"""
