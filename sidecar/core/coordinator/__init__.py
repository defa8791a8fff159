"""The state machine of sessions, leases, elections, switches and records. It imports no job and no extension."""
