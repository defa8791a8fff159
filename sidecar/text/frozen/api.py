"""The words of responses that other releases and programs rely on."""

from __future__ import annotations

DRAINING = "draining"  # why a node is not ready during a graceful shutdown


def after_field(message: str, field: str) -> str:
    """Return the rest of an error message whose subject is ``field``, or "" if it has another subject."""
    return message.removeprefix(field) if message.startswith(f"{field} is ") else ""


def is_grpc_timeout(message: str) -> bool:
    return "Deadline Exceeded" in message
