"""Reads from the errors of other libraries whether an effect has happened."""
