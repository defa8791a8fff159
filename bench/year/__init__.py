"""Months of ordinary use in virtual time."""
