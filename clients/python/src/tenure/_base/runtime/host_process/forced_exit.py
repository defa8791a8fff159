"""The technique ``exit``: ends the process when its shutdown has run out of time."""

from __future__ import annotations

import os


def exit_now(signal_number: int) -> None:
    """Exit without cleanup, as the signal would have done if the client had not handled it."""
    os._exit(128 + signal_number)
