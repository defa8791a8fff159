"""A run as the worker sees it, and the two interfaces through which the extensions attach to it.

The worker imports no extension. _api/wiring.py supplies them when a run is created.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Protocol

from tenure._base import errors
from tenure._durable.state import CallObserver, RunState
from tenure._jobs.handler_errors import Retry, is_deferred
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import Session
from tenure.v1 import job_pb2

__all__ = ["ActiveRun", "Extensions", "RunAccount"]


class RunAccount(CallObserver, Protocol):
    """The costs of one run."""

    has_performed: bool  # whether the function of a step or an effect has been called

    @property
    def spent(self) -> tuple[int, int]:
        """The millionths of a dollar and the model tokens so far."""

    def spend(self, usd: int | None, tokens: int | None) -> None:
        """Record a cost."""

    def apply_share(self, share: job_pb2.Share) -> None:
        """Adopt an allowance that the cluster has sent."""

    def close(self, request: Any) -> bool:
        """Write the final cost into the run's report. Return False if the cost is unknown."""

    def fall_back(self, request: Any, error: errors.TenureError) -> bool:
        """Simplify a report that an older sidecar has rejected. Return True to send it again."""

    def settle_lost(self) -> None:
        """Report the cost of a run that can send no report."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Extensions:
    """The points in a run's life at which the extensions take part, in the order in which they occur."""

    # Receives the handler, in its context, just before it starts.
    before_handler: Callable[[ActiveRun, object], None]
    # Ends the work that must not outlive the run. The report waits for it.
    after_handler: Callable[[ActiveRun], Awaitable[None]]
    # Returns the error that decides the outcome, if a library has wrapped it, and otherwise its argument.
    unwrap: Callable[[BaseException], BaseException]
    # Returns the origin of a deferral's delay, which decides how the cluster backs off.
    delay_source: Callable[[Retry], job_pb2.DelaySource.ValueType]
    # Receives the handler's deferrals before they are reported.
    before_deferral: Callable[[ActiveRun, Sequence[Retry]], Awaitable[None]]


class ActiveRun(RunState):
    """A run that is assigned to this process, from its arrival until its report."""

    def __init__(
        self,
        connection: Connection,
        session: Session,
        message: job_pb2.Run,
        account: RunAccount,
        extensions: Extensions,
    ) -> None:
        super().__init__(connection, session, message, observer=account)
        self.account = account
        self.extensions = extensions
        # The call log keeps this function. A method would form a reference cycle, and keep the payload in memory.
        self.is_deferred = functools.partial(is_deferred, unwrap=extensions.unwrap)
        self.starting = False  # set before the last check of an async handler, so a later cancellation may be too late
        self.started = False  # true once the handler has been called
        self.running_commands: set[object] = set()
        self.reporting = False  # true once the worker has stopped waiting for the handler's leftovers

    @property
    def due(self) -> datetime:
        return datetime.fromtimestamp(self.message.due_wall_ms / 1000, UTC)
