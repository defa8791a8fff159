"""Turns the errors of model providers into deferrals and backoff. _base/library_errors reads those errors."""
