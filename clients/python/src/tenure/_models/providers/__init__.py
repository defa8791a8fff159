"""Turns the errors of model providers into deferrals and backoff. _jobs/library_errors reads those errors."""
