"""The handler's view of its run, and the run of the current context. `Run` and `SyncRun` are such views."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Protocol

from tenure._base.runtime.host_process.executors import pass_to_thread_pools
from tenure._base.runtime.spawned import SpawnTracker
from tenure._jobs.active_run import ActiveRun
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import Session
from tenure.v1 import job_pb2


class RunView(Protocol):
    """The members are private to keep them out of a handler's API. Use the functions below."""

    _state: ActiveRun
    _tracker: SpawnTracker | None

    def _as_synchronous(self) -> RunView: ...

    def _make_asynchronous(self) -> None: ...


CreateView = Callable[[Connection, Session, job_pb2.Run], RunView]

# The view whose handler is executing in this context.
current: ContextVar[Any] = ContextVar("tenure_run")
pass_to_thread_pools(current)


def state_of(run: RunView) -> ActiveRun:
    return run._state


def current_run() -> ActiveRun | None:
    """Return the run of this context, even in a forked child."""
    view: RunView | None = current.get(None)
    return None if view is None else view._state


def find_run() -> ActiveRun | None:
    """Return the run of this context. A forked child inherits the context, but cannot use its parent's run."""
    run = current_run()
    if run is None or not run.connection.owner.is_current:
        return None
    return run


def enter(run: RunView, handler: object = None) -> None:
    """Make ``run`` the run of the current context, in which its handler is about to start."""
    current.set(run)
    run._tracker = SpawnTracker()
    run._state.enter(handler)


def as_synchronous(run: RunView) -> RunView:
    """Return a second view of the run, for a handler in a thread."""
    return run._as_synchronous()


def make_asynchronous(run: RunView) -> None:
    """Turn a SyncRun into a Run, because its handler has returned a coroutine that will await the run's methods.

    The coroutine already holds this object, and may check its class to decide whether to await.
    """
    run._make_asynchronous()
