"""Calls a function on every replica when a job is due, for example to reload a cache.

The cluster assigns each occurrence to one replica, as for any job. Every replica watches for that assignment event and
then calls its own function. If the occurrence is not assigned, for example because the job is paused, then no replica
calls its function.

The replica that gets the run does not depend on its watch: the run's handler calls the function too, unless the event
came first. An occurrence therefore cannot succeed without having reached a replica.

A client uses one watch for all of its jobs, because watches count against the tenant's quota.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import os.path
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime
from typing import Any

from tenure._base import errors
from tenure._base.runtime.django_connections import ConnectionScope
from tenure._base.runtime.mailbox import CallbackThread, Dispatcher
from tenure._base.values import EventKind
from tenure._jobs.views import RunView, state_of
from tenure._session.connection.connection import Connection
from tenure._session.serving.handler_calls import is_async
from tenure._session.watching import Watch

log = logging.getLogger("tenure")

Function = Callable[[datetime], Any]

# How long to wait before retrying a watch that failed, for example for lack of permission.
RETRY_S = 60.0
# The number of occurrences that are remembered, so that a run and its event cause only one call.
CALLED_MAX = 10_000
# The revision for a watch that skips all past events.
FROM_NOW = 0


class EveryReplica:
    """The functions that one client calls on every occurrence, keyed by job name."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._calls: dict[str, Callable[[datetime], object]] = {}
        # Only the I/O thread uses the following.
        self._called: dict[tuple[str, int, int], None] = {}  # (job, due time, sequence), oldest first
        self._prefix: str | None = None  # the common prefix of the jobs' names
        self._events: Watch | None = None

    def add(self, job: str, function: Function) -> None:
        """Register a function. An async function runs in the caller's event loop, and a plain one in its own thread."""
        dispatcher: Dispatcher = (
            self._connection.io_thread.mailbox() if is_async(function) else CallbackThread(f"tenure-{job}")
        )
        context = contextvars.copy_context()

        def call(due: datetime) -> None:
            start = _start_task if is_async(function) else _call
            dispatcher.post(context.copy().run, start, job, function, due)

        self._calls[job] = call
        self._connection.io_thread.post(self._include, job)

    def handle(self, run: RunView) -> None:
        """Handle a run of one of the jobs, by calling the function on this replica."""
        message = state_of(run).message
        # An empty context keeps the function from counting as part of the run.
        post = self._connection.io_thread.post
        contextvars.Context().run(post, self._call_once, message.job, message.due_wall_ms, message.sequence)

    def _call_once(self, job: str, due_wall_ms: int, sequence: int) -> None:
        """Call the job's function, unless the event or the run's handler has already done so for this occurrence."""
        occurrence = (job, due_wall_ms, sequence)
        if job not in self._calls or occurrence in self._called:
            return
        self._called[occurrence] = None
        if len(self._called) > CALLED_MAX:
            del self._called[next(iter(self._called))]
        self._calls[job](datetime.fromtimestamp(due_wall_ms / 1000, UTC))

    def _include(self, job: str) -> None:
        """Start the watch, or widen it so that it covers ``job``."""
        if self._prefix is None:
            self._prefix = job
            self._connection.spawn(self._watch())
        elif not job.startswith(self._prefix):
            self._prefix = os.path.commonprefix([self._prefix, job])  # noqa: RUF071 - names, not paths
            if self._events is not None:
                self._connection.spawn(self._events.aclose())  # `_watch` resumes with the new prefix

    async def _watch(self) -> None:
        """Call a job's function on the first attempt of each run. Runs on the I/O thread until the client closes."""
        tenant = self._connection.options.tenant
        kinds = (EventKind.RUN_ASSIGNED.value,)
        from_revision = FROM_NOW
        while True:
            events = self._events = Watch(self._connection, tenant, from_revision, kinds, self._prefix or "")
            from_revision = FROM_NOW  # After an error, the next watch skips the missed events.
            try:
                async for event in events:
                    if event.attempt == 1:
                        self._call_once(event.subject, event.due_wall_ms, event.sequence)
                # `_include` has closed the watch, so resume without a gap.
                from_revision = events.revision + 1 if events.revision else FROM_NOW
                await events.aclose()
            except errors.Compacted:
                log.warning("%s: missed occurrences, because this client had no watch for too long", self._job_names())
            except errors.ClientClosed:
                return
            except errors.TenureError as error:
                if error.reason == "REVISION_FUTURE":
                    continue  # The cluster was recreated, and counts its revisions from the start.
                message = "%s is not called on this replica when another one gets the run; retrying in %g s: %s"
                log.error(message, self._job_names(), RETRY_S, error)
                await asyncio.sleep(RETRY_S)

    def _job_names(self) -> str:
        return ", ".join(sorted(self._calls))


_tasks: set[asyncio.Task[None]] = set()


def _start_task(job: str, function: Function, due: datetime) -> None:
    """Start an async function as a task in the running event loop."""

    async def run() -> None:
        try:
            with closing(ConnectionScope()):
                await function(due)
        except Exception:
            log.exception("%s failed on this replica", job)

    task = asyncio.get_running_loop().create_task(run(), name=f"tenure-{job}")
    _tasks.add(task)  # the event loop holds only weak references to tasks
    task.add_done_callback(_tasks.discard)


def _call(job: str, function: Function, due: datetime) -> None:
    try:
        with closing(ConnectionScope()) as connections, connections.in_own_thread():
            function(due)
    except Exception:
        log.exception("%s failed on this replica", job)
