"""Kill switches as a program sees them: their state, and the guard that stops a block of code."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from enum import Enum
from types import TracebackType
from typing import Any, Literal, NoReturn, Protocol

from tenure._base import errors
from tenure._base.names import normalize_name
from tenure._base.runtime.async_with import NeedsAsyncWith
from tenure._base.runtime.loop import IOThread
from tenure._base.runtime.scopes import BlockScope
from tenure._base.values import from_message
from tenure.v1 import switch_pb2

SwitchMode = Literal["pause", "drain", "kill"]


class SwitchState(Enum):
    """The switch state of a job or tenant. Compare it with ``is``; using it as a boolean raises TypeError."""

    ACTIVE = "active"
    PAUSED = "paused"  # no new work may start
    DRAINING = "draining"  # no new work may start, but running work may finish
    KILLED = "killed"  # all work must stop
    UNKNOWN = "unknown"  # the client has no recent information

    def __bool__(self) -> NoReturn:
        raise TypeError("a SwitchState has no truth value: compare it, for example `state is SwitchState.ACTIVE`")


@dataclass(frozen=True, slots=True)
class SwitchInfo:
    """A switch that pauses, drains or kills work.

    ``scope`` is "fleet", "tenant" or "job". ``mode`` is "pause", "drain" or "kill". ``set_wall_ms`` is a UTC timestamp
    in milliseconds. ``remaining_ms`` is the time until the switch expires, or 0 if it never does. ``runs_left`` counts
    the runs in its scope that are still active.
    """

    switch_id: str
    scope: str
    tenant: str
    job: str
    mode: str
    actor: str
    reason: str
    set_wall_ms: int
    remaining_ms: int
    active: bool
    runs_left: int


def enum_name(enum: Any, value: int, prefix: str) -> str:
    """Return the lowercase name of a protobuf enum value, or its number if the value is newer than this client."""
    try:
        name: str = enum.Name(value)
    except ValueError:
        return str(value)
    return name.removeprefix(prefix).lower()


def switch_info(message: switch_pb2.Switch) -> SwitchInfo:
    scope = enum_name(switch_pb2.SwitchScope, message.scope, "SWITCH_SCOPE_")
    mode = enum_name(switch_pb2.SwitchMode, message.mode, "SWITCH_MODE_")
    return from_message(SwitchInfo, message, scope=scope, mode=mode, job=normalize_name(message.job))


class SwitchChecks(Protocol):
    """The checks that a guard makes. Each returns the error to raise, or ``None`` if the work is allowed."""

    def forbids_starting(self, job: str | None) -> errors.TenureError | None: ...
    def forbids_continuing(self, job: str | None) -> errors.TenureError | None: ...


class GuardMonitor(Protocol):
    """The object that rechecks guards when switches change, and keeps the switch state fresh while guards exist."""

    guards: set[Guard]

    @property
    def in_owner_process(self) -> bool: ...
    def watch_switches(self) -> None: ...


class Guard(NeedsAsyncWith):
    """The context manager that `Client.guard` returns. It runs a block only while no switch forbids it.

    A cancellation from elsewhere stays a CancelledError. An exception from the block propagates, with an added note if
    a switch also stopped the block.
    """

    _written = "async with client.guard(job)"

    def __init__(self, io_thread: IOThread, switches: SwitchChecks, job: str | None, keeper: GuardMonitor) -> None:
        self._io_thread = io_thread
        self._switches = switches
        self._job = job
        self._monitor = keeper
        self._stop_error: errors.TenureError | None = None
        self._scope: BlockScope | None = None

    @property
    def task(self) -> asyncio.Task[Any] | None:
        """The task that runs the block, or None outside the block."""
        return self._scope.task if self._scope is not None and self._scope.running else None

    async def __aenter__(self) -> None:
        if self._scope is not None:
            raise RuntimeError("a guard can only be entered once: call client.guard(...) in each with statement")
        scope = self._scope = BlockScope("client.guard")
        await self._io_thread.run_async(self._enter, undo=lambda _: self._leave())
        scope.enter()

    async def _enter(self) -> None:
        rejection = self._switches.forbids_starting(self._job)
        if rejection is not None:
            raise rejection
        self._monitor.guards.add(self)
        self._monitor.watch_switches()

    def _leave(self) -> None:
        self._monitor.guards.discard(self)
        self._monitor.watch_switches()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._scope is not None
        if not self._monitor.in_owner_process:
            return  # a forked child is leaving its parent's block
        was_cancelled_by_guard = self._scope.exit(error)
        self._io_thread.post(self._leave)
        if self._stop_error is None:  # No switch has stopped the block.
            return
        # The block's own exception takes precedence, and only gets a note about the switch.
        if error is None or was_cancelled_by_guard:
            raise self._stop_error from error
        error.add_note(str(self._stop_error))

    def check_switches(self) -> None:
        """Cancel the block if a switch forbids it to continue."""
        rejection = self._switches.forbids_continuing(self._job)
        if rejection is not None:
            self.cut(rejection)

    def cut(self, why: errors.TenureError) -> None:
        """Cancel the block because of ``why``. Only the first call has an effect."""
        if self._stop_error is None and self._scope is not None:
            self._stop_error = why
            self._scope.stop(why.message)
