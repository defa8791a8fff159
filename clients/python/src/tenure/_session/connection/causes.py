"""The causes for which a session, a lease or a run ends.

They are plain strings, because programs read them from `LeaseLost.cause` and `Run.interrupt_cause`, and may store them
in results. A sidecar can also send causes that are not listed here.
"""

# A session ends for one of these causes, and passes it on to its leases and runs.
EXPIRED = "expired"
SESSION_ENDED = "session_ended"
CLIENT_CLOSED = "client_closed"
CLIENT_FAILED = "client_failed"
# A lease or a run was ended by a kill switch, or for an unknown reason while the client was disconnected.
KILLED = "killed"
LOST = "lost"
# A lease was released, or its block was cancelled in time.
RELEASED = "released"
INTERRUPTED = "interrupted"
# A leader has missed its heartbeat and ignored its stop, so its lease has passed on.
STALLED = "stalled"
# The cluster interrupts a run.
TIMEOUT = "timeout"
OPERATOR = "operator"
CANCELLED = "cancelled"
OVERLAP = "overlap"
JOB_DELETED = "job_deleted"
# The worker cancels a run.
STOPPED = "stopped"
SESSION_IN_DANGER = "session_in_danger"
SWITCH_STATE_UNKNOWN = "switch_state_unknown"
LOOP_BLOCKED = "loop_blocked"
