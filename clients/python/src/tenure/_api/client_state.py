"""The parts that make up one client, and their shutdown. `Client`, `SyncClient` and `Agent` share this state."""

from __future__ import annotations

import asyncio
import functools
import logging
import os
import threading
from collections.abc import Callable
from datetime import timedelta

from tenure._api import wiring
from tenure._base import durations, errors
from tenure._base.durations import Seconds
from tenure._base.names import normalize_name
from tenure._base.runtime import forks
from tenure._session.connection.connection import CALL_MAX, Connection
from tenure._session.leases.candidacy import Candidacy
from tenure._session.leases.leases import Leases
from tenure._session.leases.state import LeaseState
from tenure._session.records.attempts import Owner
from tenure._session.serving.serving import Serving
from tenure.v1 import lease_pb2

log = logging.getLogger("tenure")

LOCK_DELAY_MAX_MS = 3_600_000
# Seconds that `close` waits for open attempts, and for threads that still run under a lease or an idempotency key.
# WORK_TIMEOUT_AFTER_WORK applies right after `work` has shut down. It is shorter because `work` has already waited, and
# the process supervisor may be about to kill the process.
WORK_TIMEOUT = 20.0
WORK_TIMEOUT_AFTER_WORK = 2.0
# Seconds between the checks that `close` makes for open attempts.
ATTEMPTS_POLL_S = 0.02


class ClientState:
    def __init__(self, connection: Connection, with_session: bool) -> None:
        self.connection = connection
        self.with_session = with_session
        self.leases = Leases(connection)
        self.serving = Serving(connection, self.leases)
        connection.feed(self.serving)
        self._attaching = threading.Lock()
        self._leaders: wiring.leaders.Leaders | None = None
        self._worker: wiring.worker.Worker | None = None
        self._every_replica: wiring.every_replica.EveryReplica | None = None
        self.closed: asyncio.Task[None] | None = None  # exists once closing has started
        # Close the client when the process exits, or when the event loop that opened it ends.
        connection.io_thread.open[self] = functools.partial(self.close, threading.main_thread())
        connection.on_orphaned = self.begin_close

    @property
    def leaders(self) -> wiring.leaders.Leaders:
        create = wiring.leaders.Leaders
        with self._attaching:
            if self._leaders is None:
                self._leaders = create(self.connection, self.leases, self.serving)
                self.serving.parts = (self._leaders, *self.serving.parts)
        return self._leaders

    def campaigns_for(self, name: str) -> bool:
        return self._leaders is not None and name in self._leaders.registered

    @property
    def worker(self) -> wiring.worker.Worker:
        from tenure._api.run import Run  # It needs jobs, and uses the wiring itself.

        create = wiring.worker.Worker
        with self._attaching:
            if self._worker is None:
                self._worker = create(self.connection, self.serving, Run, wiring.is_ready)
                self.serving.parts += (self._worker,)
        return self._worker

    async def wait_for_definition(self, job: str, timeout: Seconds | None) -> bool:
        """Wait for the definitions that are being sent. Return False at once if this client does not define the job."""
        worker = self._worker
        if worker is None or not worker.defines(job):
            return False
        await self.connection.io_thread.run_async(lambda: worker.wait_for_announcement(self.timeout(timeout)))
        return True

    @property
    def every_replica(self) -> wiring.every_replica.EveryReplica:
        create = wiring.every_replica.EveryReplica
        with self._attaching:
            self._every_replica = self._every_replica or create(self.connection)
        return self._every_replica

    @property
    def in_handler_thread(self) -> bool:
        return self._worker is not None and self._worker.handlers.in_handler_thread

    @property
    def agent_name(self) -> str:
        """The name that the program has chosen, or "" in place of the default, which is new in every process."""
        name: str = self.connection.options.info.agent
        return "" if name == f"python-{os.getpid()}" else name

    def timeout(self, timeout: Seconds | None) -> float:
        return min(durations.resolve_timeout(timeout, self.connection.options.timeout), CALL_MAX)

    def need_session(self) -> None:
        """Raise unless the client is usable and has a session."""
        if self.connection.orphaned:
            raise errors.ClientClosed(
                "the event loop in which this client was opened has ended, and the client with it: open one in each "
                "event loop, or use a tenure.Agent",
                reason="CLIENT_CLOSED",
            )
        self.connection.check_usable()
        if not self.with_session:
            raise errors.InvalidArgument(
                "this client was opened with session=False, but this call needs a session",
                reason="NO_SESSION",
                facts={"field": "session"},
            )

    async def acquire(
        self,
        name: str,
        wait: Seconds | None,
        priority: int,
        capacity: int,
        lock_delay_ms: int | timedelta,
        metadata: str,
        timeout: Seconds | None,
        stop_block: Callable[[], None] | None = None,
        candidacy: Candidacy | None = None,
    ) -> LeaseState:
        """Acquire a lease. For a ``with`` block, ``stop_block`` is the function that stops the block."""
        self.need_session()
        response_timeout = self.timeout(timeout)
        name = normalize_name(name)
        wait_s = durations.seconds(wait, "wait")
        request = lease_pb2.AcquireLeaseRequest(name=name, capacity=capacity, priority=priority, metadata=metadata)
        if lock_delay_ms:
            request.lock_delay_ms = durations.parse_milliseconds(lock_delay_ms, "lock_delay_ms", LOCK_DELAY_MAX_MS)
        return await self.leases.acquire(request, wait_s, response_timeout, stop_block, candidacy)

    def begin_close(self, closer: Owner | None = None) -> asyncio.Future[None]:
        """Start closing, on the I/O thread. Closing continues even if the caller stops waiting."""
        if self.closed is None:
            self.closed = asyncio.get_running_loop().create_task(self._close(closer))
            forks.keep_from_child(task=self.closed)
        return self.closed

    async def close(self, closer: Owner | None = None) -> None:
        """Start closing, and wait until that has finished. Runs on the I/O thread."""
        await asyncio.shield(self.begin_close(closer))

    async def _close(self, closer: Owner | None) -> None:
        """Stop all work first, and the session last. ``closer`` is the task or thread that has asked to close."""
        self.connection.limit_work(WORK_TIMEOUT_AFTER_WORK if self.serving.recently_cancelled else WORK_TIMEOUT)
        self.leases.waits.close()
        await self.serving.close()
        await self.leases.stop_blocks()
        await self._wait_for_attempts(closer)
        await self.connection.flush_late_reports()
        await self.connection.close()
        self.connection.io_thread.open.pop(self, None)

    async def _wait_for_attempts(self, closer: Owner | None) -> None:
        """Wait until tasks and threads other than ``closer`` have ended their attempts, or until time runs out."""
        self.connection.closing = True
        while True:
            running = [each for each in list(self.connection.attempts) if each.at_work and not each.begun_by(closer)]
            if not running:
                return
            if self.connection.too_late():
                log.error("closed while these attempts were still running: %s", ", ".join(map(repr, running)))
                return
            await asyncio.sleep(ATTEMPTS_POLL_S)
