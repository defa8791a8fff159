"""Warnings and diagnoses: what is wrong or surprising about a job, a replica or the cluster, and why."""
