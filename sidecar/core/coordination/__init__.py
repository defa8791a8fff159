"""Sessions, and what they can own: leases, idempotency records and steps. Also tenants and switches."""
