"""Feature level 3, of release 0.3.0. It needs no code of its own.

Features that level 3 lacks
  * ACTION_APPROVALS: a report's actions are dropped, so it is an ordinary failure.
  * RECORDED_PATHS: effects have no placement, and do not record the revision at which they ended. Every step has
    position 0. A checkpoint has no revision, and a success does not count the effects that are not done.
  * STEP_EVICTION: a full step store evicts only the names of finished steps, of the largest tenant or of the tenant in
    need. One job may fill the store.
"""
