"""The exceptions that end an attempt between two calls, so that a later attempt continues there."""

__all__ = ["HandedOver", "Suspension"]


class Suspension(BaseException):
    """Like a cancellation, it passes through ``except Exception``."""


class HandedOver(Suspension):
    """Ends an attempt on a replica that is stopping."""
