"""The causes for which a session, a lease or a run ends.

They are plain strings, because programs read them from `LeaseLost.cause` and `Run.interrupt_cause`, and may store them
in results. A sidecar can also send causes that are not listed here.
"""

# A session ends for one of these causes, and passes it on to its leases and runs.
EXPIRED, SESSION_ENDED, CLIENT_CLOSED, CLIENT_FAILED = "expired", "session_ended", "client_closed", "client_failed"
# A lease or a run was ended by a kill switch, or for an unknown reason while the client was disconnected.
KILLED, LOST = "killed", "lost"
# A lease was released, or its block was cancelled in time.
RELEASED, INTERRUPTED = "released", "interrupted"
# The cluster interrupts a run.
TIMEOUT, OPERATOR, OVERLAP, JOB_DELETED = "timeout", "operator", "overlap", "job_deleted"
# The worker cancels a run.
STOPPED, SESSION_IN_DANGER, SWITCH_STATE_UNKNOWN = "stopped", "session_in_danger", "switch_state_unknown"
