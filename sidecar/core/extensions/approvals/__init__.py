"""Approvals, which make an occurrence wait for a person's decision."""
