"""Calls that manage and list jobs, and the validation of job definitions."""
