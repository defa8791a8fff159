"""The interface between the state machine and its parts.

A part is one kind of replicated resource. It declares its rows, its commands, its deadlines, and what happens when a
session ends. ``wiring.PARTS`` lists all parts in order. docs/contribute/extending.md shows how to add one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.results import Result
from sidecar.core.kernel.snapshot import Saved

# Maps each command class to the method that applies it.
Handlers = Mapping[type[Any], Callable[[Any], Result]]
ERASED = "(erased)"


class EndedSession(NamedTuple):
    session: str
    deadline_ms: int  # the session's last deadline, in cluster time
    expired: bool  # False if the session was closed
    of_operator: bool = False
    abandoned: bool = False  # True if it was closed because its client could not renew it in time


class Part:
    """Base class of the parts of the state machine. The constructor loads the part's state from ``context.stored``.

    A part can get any part that precedes it in ``wiring.PARTS``, for example with ``context.part(Sessions)``. It calls
    the parts that follow it through its wiring. It registers its deadlines with ``context.agenda.kind``.
    """

    def __init__(self, context: Context) -> None:
        self._context = context

    def handlers(self) -> Handlers:
        return {}

    def collect_state(self) -> Saved:
        """Return copies of the part's tables and values. Later applies must not change the copies."""
        return {}

    def end_session(self, ended: EndedSession) -> None:
        """Release everything that belonged to a session. The session is already removed from its table."""

    def remove_expired(self, *, is_tick: bool) -> None:
        """Remove expired rows. ``is_tick`` is true during a ``Tick``, which has time to remove a larger batch."""

    def next_expiry_ms(self) -> int | None:
        """Return the cluster time at which ``remove_expired`` next has work, or None if it needs no tick of its own."""
        return None

    def before_request(self) -> None:
        """Follow the time, which has just advanced. No deadline has fired yet."""

    def after_request(self) -> None:
        """React to the changes of this apply, before runs are assigned."""

    def on_authored(self, by: Author, command: Command, result: Result) -> None:
        """Observe a command that names its author, whether it was applied or rejected."""

    def on_jobs_erased(self, jobs: Collection[Key]) -> None:
        """Remove or blank the texts that the part has copied from these jobs (jobs/erasure.py)."""

    def on_keys_erased(self, tenant: str, is_erased: Callable[[str], bool]) -> None:
        """Replace with ``ERASED`` the part's copies of the record keys that an erasure has removed."""

    def next_deadline_ms(self) -> int | None:
        """Return the cluster time at which the part needs an apply, apart from its deadlines in the agenda."""
        return None
