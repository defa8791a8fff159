"""`Agent`: a client that connects lazily, so that a module can decorate its functions at import time.

* Creating an `Agent` opens nothing. It connects at first use, once per process and event loop. All threads without an
  event loop share one client.
* `Agent.work` and `Agent.lifespan` start even without a sidecar. Jobs, leaders and leases with a ``wait`` then wait
  for one, and the log explains why.
* Idle clients are closed before the process forks, so that parent and child each reconnect. A client that serves jobs
  or holds a lease stays open. The child then cannot use gRPC, and gets an error if it tries (_base/runtime/forks.py).

`Agent._opened` maps each event loop to its client. The key None has the client of plain threads, which serves no jobs
and no leaders.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import logging
import math
import os
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, suppress
from datetime import timedelta
from types import TracebackType
from typing import Any, ParamSpec, TypedDict, TypeVar, Unpack, cast

from tenure._api import wiring
from tenure._api.agent_calls import AgentCalls
from tenure._api.client import Client, ConnectOptions, IdempotentOptions, read_options, state_of
from tenure._api.jobs.calls import FINISH_TIMEOUT, JobDecorator, handler_spec
from tenure._api.jobs.labels import election_spec
from tenure._api.jobs.messages import ShortTraceback
from tenure._api.jobs.options import HandlerOptions, JobOptions
from tenure._api.sync import SyncClient, SyncLease
from tenure._base import durations, errors
from tenure._base.default_waits import LIMIT_WAIT_S
from tenure._base.durations import Seconds
from tenure._base.names import job_name, normalize_name
from tenure._base.runtime import forks
from tenure._base.runtime.async_with import NeedsAsyncWith
from tenure._base.runtime.scopes import wait_uninterrupted
from tenure._base.text import shorten
from tenure._session.connection import addresses
from tenure._session.connection.connection import REACHABLE_POLL_S, Connection, Options
from tenure._session.leases.lease import Lease, LeaseContext
from tenure._session.leases.state import LeaseState
from tenure._session.records.dedup import (
    BeginResult,
    SyncBeginResult,
)
from tenure._session.serving.handler_calls import Handler, returns_awaitable
from tenure._session.switches import Guard

log = logging.getLogger("tenure")

P = ParamSpec("P")
T = TypeVar("T")

# The connect timeout in seconds for a client that connects in the background, and should never give up.
FOREVER = 1e9
# Seconds before the first warning that jobs are waiting for a sidecar, and between later warnings.
WARN_AFTER_S = 1.0
WARN_AGAIN_S = 60.0
NAMES_BYTES_MAX = 1_000
# Seconds before `lifespan` retries after the sidecar rejected the agent, for example because of its tenant.
RETRY_REJECTED_S = 10.0
# The longest time, in seconds, that a fork waits for an idle client to close.
FORK_TIMEOUT_S = 3.0


class LeaseOptions(TypedDict, total=False):
    """The keyword arguments of `Agent.lease`."""

    wait: Seconds | None
    """Seconds to wait for a sidecar and in the lease's queue. The default, 0, tries once. None sets no limit."""
    priority: int
    """Waiters with a higher priority are served first. Defaults to 0."""
    capacity: int
    """The number of sessions that can hold the lease at once. Defaults to 1; more makes it a semaphore."""
    lock_delay_ms: int | timedelta
    """How long the lease stays unavailable if its holder's session expires: 0, the default, to an hour."""
    metadata: str
    """Text that operators see with the lease."""
    timeout: Seconds | None
    """Seconds that a connected sidecar has to respond, in addition to ``wait``."""


class _LazyClient:
    """The client of one event loop, or of all threads without a loop, and the state of its attempt to connect."""

    def __init__(self, options: Options, loop: asyncio.AbstractEventLoop | None) -> None:
        self.connection = Connection(options, loop)
        self.client = Client(self.connection, session=True)
        self.state = state_of(self.client)
        self.handed_out = False  # user code has a reference to the client and may use it at any time
        self._borrowers: set[object] = set()
        self.attached = False
        self._address_override = addresses.override
        self.rejection: errors.TenureError | None = None
        self._opening: asyncio.Task[None] | None = None
        self.connection.io_thread.post(self._open)

    def _open(self) -> None:
        self._opening = self.connection.spawn(self.connection.open(FOREVER))
        self._opening.add_done_callback(self._finish_opening)

    def _finish_opening(self, opening: asyncio.Task[None]) -> None:
        if opening.cancelled():
            return
        error = opening.exception()
        self.attached = error is None
        if isinstance(error, errors.TenureError):
            self.rejection = error
            self.state.begin_close()  # Close the rejected client, so that the agent's next use opens a new one.

    async def ready(self, timeout: float | None = None) -> None:
        """Wait on the I/O thread until connected. Raises the sidecar's rejection, or ConnectError after the timeout."""
        assert self._opening is not None
        seconds = self.connection.options.connect_timeout if timeout is None else timeout
        done, _ = await asyncio.wait({self._opening}, timeout=seconds)
        if not done:
            raise self.connection.not_reached(seconds)
        if self._opening.cancelled():
            raise errors.ClientClosed("the client was closed before it was connected", reason="CLIENT_CLOSED")
        self._opening.result()

    async def ready_for(self, wait: float) -> None:
        """Wait until connected, for a lease that may wait ``wait`` seconds. With 0, ``connect_timeout`` applies."""
        if not wait:
            await self.ready()
            return
        warning = self.connection.spawn(self.warn_while_waiting("a lease is"))
        try:
            async with self.state.leases.waits.until_shutdown():
                await self._wait_for_dial(wait)
        except errors.ClientClosed as error:
            # A rejection by the sidecar closes the client, and is then the real cause.
            raise self.rejection or error from None
        finally:
            warning.cancel()
        if not self.attached:
            raise self.rejection or self.connection.not_reached(round(wait, 2))

    async def _wait_for_dial(self, wait: float) -> None:
        """Wait until connected or for ``wait`` seconds, but at least until the first dial has succeeded or failed."""
        with suppress(errors.ConnectError):
            await self.ready(wait)
        while not self.attached and not self.connection.is_unreachable:
            with suppress(errors.ConnectError):
                await self.ready(REACHABLE_POLL_S)

    async def warn_while_waiting(self, subject: str) -> None:
        """Log warnings until connected. ``subject`` starts their sentence, such as "a lease is"."""
        interval = WARN_AFTER_S
        # Ignore a rejection by the sidecar here, because the waiting call raises it.
        with suppress(errors.TenureError):
            while not self.attached:
                try:
                    await self.connection.io_thread.run_async(functools.partial(self.ready, interval))
                except errors.ConnectError as error:
                    log.warning("%s waiting for a sidecar: %s", subject, error.message)
                    interval = WARN_AGAIN_S

    @contextmanager
    def borrowed(self) -> Iterator[None]:
        """Mark the client as in use, so that a fork does not close it. `idle` cannot detect a unary call otherwise."""
        borrower = object()
        self._borrowers.add(borrower)
        try:
            yield
        finally:
            self._borrowers.remove(borrower)

    @property
    def usable(self) -> bool:
        """True if the agent may keep using this client. Otherwise its next call opens a new one."""
        orphaned = self.connection.orphaned
        redirected_by_test = self._address_override is not addresses.override
        if not self.open or orphaned or redirected_by_test:
            return False
        return self.rejection is None

    @property
    def open(self) -> bool:
        """True unless the client is closing or closed, or was inherited from the parent of a forked process."""
        return self.connection.owner.is_current and self.state.closed is None

    @property
    def idle(self) -> bool:
        """True if the client can be closed without disturbing any work."""
        connection = self.connection
        is_busy = self.state.serving.busy or any(attempt.at_work for attempt in list(connection.attempts))
        session = connection.session
        uses_session = session.leases or session.in_flight or session.queued.by_id or self.state.leases.waits
        return not (self.handed_out or self._borrowers or is_busy or uses_session)


class _Lifespan:
    """The state that all applications in one event loop share in `Agent.lifespan`."""

    def __init__(self, finish_timeout: Seconds | None) -> None:
        self.finish_timeout = finish_timeout
        self.finish_s = durations.seconds(finish_timeout, "finish_timeout")
        self.applications = 0
        self.context = contextvars.copy_context()
        self.stop = asyncio.Event()
        self.serving: asyncio.Task[None] | None = None


class Agent(AgentCalls):
    """The entry point of the client. It decorates functions at import time, and connects at first use.

    An agent opens one connection per process and event loop. To serve its jobs, call `run` in a dedicated program, use
    `lifespan` in a web server, or await `work` anywhere else. Calls such as `trigger_job` also work in a process that
    serves nothing.

    Any call can raise `Definite` (it had no effect) or `Indefinite` (it may have taken effect), and raises ConnectError
    if the agent cannot connect within ``connect_timeout``. A call's ``timeout`` limits the wait for the response, and
    defaults to the agent's. ``actor`` names who made a change, by default the operating system's user.
    """

    def __init__(
        self,
        name: str | None = None,
        address: str | Sequence[str] | None = None,
        *,
        slots: int = 1,
        **options: Unpack[ConnectOptions],
    ) -> None:
        """Create an agent without connecting. Operators see its ``name``.

        ``address`` is ``unix:/path`` or ``host:port``, or several, as a sequence or separated by commas. It defaults to
        TENURE_ADDRESS, or else the default socket. ``slots`` is the maximum number of concurrent runs. With 1, jobs
        that are due together wait for each other. `ConnectOptions` describes the other options.
        """
        if not options.get("session", True):
            raise ValueError("an agent needs a session; tenure.connect(session=False) opens a client that only reads")
        if name is not None:
            options["agent"] = name
        self.name = name or options.get("agent") or "agent"
        self._address = address
        self._options = options
        self._slots = slots
        # Validate the options now, so that an error points to the caller's line. The placeholder address keeps
        # TENURE_ADDRESS from being read before the first use.
        self._tenant = read_options(address or "unix:/not/used", options, connects=False).tenant
        self._handlers: wiring.handlers.Handlers | None = None
        self._jobs: dict[str, Callable[[Client], object]] = {}
        self._leaders: dict[str, wiring.leaders.Leader] = {}
        # The leader that was removed last, and earlier ones whose campaigns were then still ending.
        self._removed_leaders: dict[str, wiring.leaders.Leader] = {}
        self._removed_max = 0
        self._opened: dict[asyncio.AbstractEventLoop | None, _LazyClient] = {}
        self._lifespans: dict[asyncio.AbstractEventLoop, _Lifespan] = {}
        _agents.add(self)

    def __repr__(self) -> str:
        return f"<Agent {self.name!r} of tenant {self._tenant!r}, {len(self._jobs)} jobs>"

    # ---- connecting --------------------------------------------------------------------------------------------

    def _get_or_open(self, loop: asyncio.AbstractEventLoop | None) -> _LazyClient:
        """Return the client of this event loop. If there is none, start connecting one without waiting."""
        with _opening_lock:
            opened = self._opened.get(loop)
            if opened is None or not opened.usable:
                forks.mark_used()
                self._forget_unusable()
                opened = _LazyClient(read_options(self._address, self._options), loop)
                self._opened[loop] = opened
                if loop is not None:  # The client of plain threads has no event loop for handlers.
                    self._register_handlers(opened)
        return opened

    def _register_handlers(self, opened: _LazyClient) -> None:
        for register in self._jobs.values():
            register(opened.client)
        if self._leaders or self._removed_leaders:  # The agent also serves with no leader left.
            leaders = opened.state.leaders
            for leader in self._leaders.values():
                leaders.add(leader)

    def _forget_unusable(self) -> None:
        unusable = {loop: opened for loop, opened in list(self._opened.items()) if not opened.usable}
        for loop, opened in unusable.items():
            del self._opened[loop]
            if opened.open:  # for example, after a test has redirected the address
                opened.connection.io_thread.post(opened.state.begin_close)

    async def _reach(self, wait: float = 0.0) -> _LazyClient:
        """Return this event loop's client once it is connected. Wait ``wait`` seconds, or ``connect_timeout`` if 0."""
        opened = self._get_or_open(asyncio.get_running_loop())
        if not opened.attached:
            await opened.connection.io_thread.run_async(lambda: opened.ready_for(wait))
        return opened

    async def connect(self) -> Client:
        """Return this event loop's shared, connected client, for administration such as setting a switch."""
        opened = await self._reach()
        opened.handed_out = True
        return opened.client

    def _reach_sync(self, wait: float = 0.0) -> SyncClient:
        opened = self._get_or_open(None)
        if not opened.attached:
            opened.connection.io_thread.run(lambda: opened.ready_for(wait))
        return SyncClient(opened.client)

    def connect_sync(self) -> SyncClient:
        """Return the connected synchronous client that all threads share. See `connect`."""
        client = self._reach_sync()
        shared_by_threads = self._opened[None]
        shared_by_threads.handed_out = True
        return client

    @asynccontextmanager
    async def _borrow(self, on_timeout: Callable[[errors.ConnectError], None] | None = None) -> AsyncIterator[Client]:
        opened = self._get_or_open(asyncio.get_running_loop())
        with opened.borrowed():
            while not opened.attached:
                try:
                    await opened.connection.io_thread.run_async(opened.ready)
                except errors.ConnectError as error:
                    if on_timeout is None or opened.rejection is not None:
                        raise
                    on_timeout(error)
            yield opened.client

    @contextmanager
    def _borrow_sync(self) -> Iterator[SyncClient]:
        opened = self._get_or_open(None)
        with opened.borrowed():
            if not opened.attached:
                opened.connection.io_thread.run(opened.ready)
            yield SyncClient(opened.client)

    async def close(self) -> None:
        """Close this event loop's connection and end its session. By default, that happens when the loop ends.

        Handlers and the ``with`` blocks of leases are cancelled, and their runs and leases are released only after they
        have finished. A handler in a thread that ignores ``run.cancelled`` is given 30 seconds. Raises RuntimeError
        inside a handler, a guard or a lease block.
        """
        opened = self._opened.pop(asyncio.get_running_loop(), None)
        if opened is not None:
            await opened.client.close()

    async def _shut_down(self, finish_timeout: float) -> None:
        """Close this loop's client. Unless another loop still serves, also interrupt the leases of other threads."""
        this_loop = asyncio.get_running_loop()
        others = [opened for loop, opened in list(self._opened.items()) if loop is not this_loop and opened.usable]
        another_loop_serves = bool(self._lifespans) or any(opened.state.serving.busy for opened in others)
        if not another_loop_serves:
            for opened in others:
                opened.connection.io_thread.post(opened.state.leases.shut_down_blocks, finish_timeout)
        await self.close()

    # ---- jobs --------------------------------------------------------------------------------------------------

    def job(self, name: str, *, replace: bool = False, **define: Unpack[HandlerOptions]) -> JobDecorator:
        """Decorate a function as the handler of a job. The function is returned unchanged.

        ``name`` is NAME, TENANT/NAME, or a prefix followed by ``*``. An async handler receives a `Run`. A plain one
        runs in a thread, and receives a `SyncRun`. It returns the run's result: None, bytes, text or JSON data of at
        most 900,000 bytes. An exception fails the attempt, and the job's retry policy applies, unless `Retry`, `NotNow`
        or `Permanent` overrides it.

        With ``owner=...`` and other `JobOptions`, the agent also defines the job. The newest definition among the
        connected agents applies, so a schedule is deployed and rolled back with the code. Changes that were made
        outside the code are kept and logged, unless you pass ``replace=True``.
        """
        return self._make_job_decorator(name, define, lambda client: client.job(name, replace=replace, **define))

    def on_every_replica(self, name: str, *, replace: bool = False, **define: Unpack[HandlerOptions]) -> JobDecorator:
        """Decorate a function that every replica calls at each due time of a job, for example to reload a cache.

        The function receives the due time as a datetime. It is not part of the job's run, so it has no fencing token,
        no result and no retry. An occurrence that succeeded has reached at least one replica. A replica that was
        briefly disconnected calls the function as soon as it reconnects.
        """
        return self._make_job_decorator(
            name, define, lambda client: client.on_every_replica(name, replace=replace, **define)
        )

    def _make_job_decorator(
        self, name: str, define: JobOptions, decorator: Callable[[Client], JobDecorator]
    ) -> JobDecorator:
        """Return a decorator that registers a handler with the clients of all event loops, open now or later."""
        job = job_name(name, self._tenant)
        with ShortTraceback():
            spec = handler_spec(job, define) if define else None

        def register(function: Handler) -> None:
            def register_with(client: Client) -> object:
                return decorator(client)(function)

            self._handlers = self._handlers or wiring.handlers.Handlers()
            self._handlers.add(job, function)
            wiring.load_for(function)
            if spec is not None:
                wiring.handler_specs.remember_spec(function, job, spec)
            self._jobs[job] = register_with  # `_register_handlers` calls this for each client that opens later.
            self._register_with_open_clients(job)

        return JobDecorator(register)

    def _register_with_open_clients(self, job: str) -> None:
        """Register a job's handler with each open client, on that client's own event loop."""
        for loop, opened in list(self._opened.items()):
            if loop is None or not opened.usable:  # The client of plain threads serves no jobs.
                continue
            if loop is asyncio._get_running_loop():
                self._jobs[job](opened.client)
            else:
                with suppress(RuntimeError):  # the event loop has just been closed
                    loop.call_soon_threadsafe(self._jobs[job], opened.client)

    async def work(
        self,
        *,
        slots: int | None = None,
        stop: asyncio.Event | None = None,
        finish_timeout: Seconds | None = FINISH_TIMEOUT,
    ) -> None:
        """Serve the jobs and leaders, once a sidecar is reachable. ``slots`` defaults to the agent's.

        SIGTERM, Ctrl-C, setting ``stop`` or cancelling this call starts a graceful shutdown. Leaders stop, no new run
        starts, and handlers get ``finish_timeout`` seconds (default 20) before they are cancelled. Unless you pass
        ``finish_timeout``, a begun effect may take longer. A second signal or cancellation cancels everything at once.

        After a signal, runs with effects or agent loops are handed over after 15 seconds, or in the last 15 seconds of
        a ``finish_timeout`` that you pass.

        Raises ValueError if there is nothing to serve, and a TenureError if the sidecar rejects the agent or a job's
        definition.
        """
        opened = self._get_or_open(asyncio.get_running_loop())
        served = "jobs" if self._jobs else "leaders"
        waiting = asyncio.create_task(opened.warn_while_waiting(f"the {served} of {self.name} are"))
        try:
            await opened.client.work(slots=slots or self._slots, stop=stop, finish_timeout=finish_timeout)
        except errors.ClientClosed:
            # A rejection by the sidecar closes the client. It is the real cause, and is raised below.
            if opened.rejection is None:
                raise
        finally:
            waiting.cancel()
        if opened.rejection is not None:
            raise opened.rejection

    def run(self, *, slots: int | None = None, finish_timeout: Seconds | None = FINISH_TIMEOUT) -> None:
        """Serve like `work` in a new event loop, and block until SIGTERM or Ctrl-C.

        Unless the program has configured logging, it reports on standard error when it waits, leads or serves. In a
        daemon thread, it shuts down gracefully at a normal exit, after the other threads. An unhandled SIGTERM is then
        a crash.
        """
        finish_s = durations.seconds(finish_timeout, "finish_timeout")

        async def work() -> None:
            self._get_or_open(asyncio.get_running_loop()).state.serving.status.prints = True
            try:
                await self.work(slots=slots, finish_timeout=finish_timeout)
            finally:
                await self._shut_down(finish_s)

        with ShortTraceback(only_rejections=True):
            try:
                asyncio.run(work())
            except RuntimeError as error:
                # asyncio closes its executor in a new thread, which Python 3.12.0 to 3.12.2 cannot start at exit.
                if error.args != ("can't create new thread at interpreter shutdown",):
                    raise

    @asynccontextmanager
    async def lifespan(
        self, app: object = None, *, finish_timeout: Seconds | None = FINISH_TIMEOUT
    ) -> AsyncIterator[None]:
        """Serve the jobs and leaders for as long as an application runs: ``FastAPI(lifespan=agent.lifespan)``.

        The application starts immediately, even if no sidecar is reachable. Other programs can use
        ``async with agent.lifespan():``.

        ``finish_timeout`` is that of `work`: ``FastAPI(lifespan=lambda app: agent.lifespan(finish_timeout=8))``. If
        several applications share an event loop, the first one sets it. Under uvicorn, only SIGINT counts as a second
        signal.
        """
        loop = asyncio.get_running_loop()
        self._get_or_open(loop)
        # Applications on one event loop share the work. The first one starts it, and the last one ends it.
        lifespan = self._lifespans.setdefault(loop, _Lifespan(finish_timeout))
        lifespan.applications += 1
        self._start_serving(lifespan)
        try:
            yield
        finally:
            lifespan.applications -= 1
            if not lifespan.applications:
                del self._lifespans[loop]
                await self._end(lifespan)

    def _start_serving(self, lifespan: _Lifespan) -> None:
        has_work = bool(self._jobs or self._leaders or self._removed_leaders)
        if lifespan.serving is None and has_work and lifespan.applications:
            work = self._work_with_retries(lifespan.stop, lifespan.finish_timeout)
            lifespan.serving = asyncio.create_task(work, context=lifespan.context)

    async def _end(self, lifespan: _Lifespan) -> None:
        """Shut down as after a signal, wait for the end, and close. A cancellation is raised only after that."""
        opened = self._opened.get(asyncio.get_running_loop())
        if opened is not None:
            opened.state.serving.hand_over()
        lifespan.stop.set()
        cancellation = None
        if lifespan.serving is not None:
            # If this task is cancelled, pass the cancellation on to the serving task, and keep waiting for its end.
            cancellation = await wait_uninterrupted(lifespan.serving, cancelled=lifespan.serving.cancel)
        await self._shut_down(lifespan.finish_s)
        if cancellation is not None:
            raise cancellation

    async def _work_with_retries(self, stop: asyncio.Event, finish_timeout: Seconds | None) -> None:
        """Serve jobs until ``stop`` is set. Retry after errors, so that they never stop the application."""
        while not stop.is_set():
            try:
                await self.work(stop=stop, finish_timeout=finish_timeout)
            except errors.TenureError as error:
                log.error("agent %s was rejected and retries in %g s: %s", self.name, RETRY_REJECTED_S, error.message)
                with suppress(TimeoutError):
                    await asyncio.wait_for(stop.wait(), RETRY_REJECTED_S)
            else:
                return

    # ---- leases, switches and idempotency keys -------------------------------------------------------------------

    def leader(
        self,
        name: str,
        *,
        heartbeat_timeout: Seconds | None = None,
        owner: str | None = None,
        runbook_url: str | None = None,
    ) -> JobDecorator:
        """Decorate a function that runs on one replica at a time, while that replica holds the lease ``name``.

        `run`, `work` and `lifespan` wait for the lease, and call the function with it. Pass ``lease.token`` along with
        every write. The function is cancelled before the lease can expire, by a kill switch, and at shutdown. When it
        has ended for any reason, the replica releases the lease and waits for it again.

        At a shutdown or a transfer, an async function first gets up to 5 seconds to finish its open idempotency keys.
        New keys wait meanwhile, unless they are nested in an open one.

        A plain function gets a `SyncLease` and runs in a thread, which cannot be cancelled. It must return by itself:
        ``while not lease.wait_cancelled(5): ...``. The function is returned unchanged.

        With ``heartbeat_timeout``, the function is also stopped if it does not call ``lease.heartbeat()`` for that many
        seconds. If it is still running a TTL later and a standby waits, the lease passes on, and only the fencing token
        protects its writes. Without the option, a function that hangs keeps its lease. A blocked event loop is
        reported after a TTL, or after ``heartbeat_timeout`` if that is longer.

        Operators see ``owner`` and ``runbook_url``. With an owner, the election's problems reach alerts and webhooks.

        Names with the same text before their first colon, such as ``connector:ann``, are a family. The cluster spreads
        a family of ten or more evenly over its replicas, and stops a function gracefully to move it.
        """
        name = wiring.leaders.leader_name(name)
        election = election_spec(owner, runbook_url)
        heartbeat_timeout_s = math.inf
        if heartbeat_timeout is not None:
            heartbeat_timeout_s = durations.seconds(heartbeat_timeout, "heartbeat_timeout", zero=False)

        def register(function: Handler) -> None:
            with _opening_lock:
                wiring.leaders.check_function(name, function, self._leaders.get(name))
                # A redefinition, as after a module reload, keeps the `Leader` that the clients already have, and only
                # replaces its function and options. A removed one is reused too, because its function may still run.
                if name in self._removed_leaders:
                    self._leaders[name] = self._removed_leaders.pop(name)
                leader = self._leaders.setdefault(name, wiring.leaders.Leader(name, function, _make_lease_handle))
                leader.set_function(function)
                leader.election = election
                leader.heartbeat_timeout_s = heartbeat_timeout_s
                for loop, opened in list(self._opened.items()):
                    is_for_plain_threads = loop is None  # That client serves no leaders.
                    if not is_for_plain_threads and opened.usable:
                        opened.state.leaders.add(leader)
            for loop, lifespan in list(self._lifespans.items()):
                if lifespan.serving is None and not loop.is_closed():  # It began without any job or leader.
                    loop.call_soon_threadsafe(self._start_serving, lifespan)
            wiring.declarations.remember(function, name, self._tenant, heartbeat_timeout_s)

        return JobDecorator(register)

    def remove_leader(self, name: str) -> None:
        """End this replica's campaign for ``name``. Any thread may call this, and so may the leader's own function.

        The call returns at once. A running function is stopped as at a shutdown, and then its lease is released. The
        agent keeps serving. The name can be registered again at once: its new function waits for the old one to end.
        An async function that removes itself should wait for its cancellation, which could otherwise hit its cleanup.

        Raises ValueError for a name that is not registered, unless its campaign is still ending. The cluster remembers
        the election, so call `retire_election` too if the name is gone for good.
        """
        name = normalize_name(name)
        with _opening_lock:
            if name in self._removed_leaders and self._removed_leaders[name].is_active:
                return
            if name not in self._leaders:
                known = shorten(", ".join(map(repr, sorted(self._leaders))), NAMES_BYTES_MAX) or "none"
                raise ValueError(f"cannot remove leader {name!r}, which is not registered. This agent has: {known}")
            if len(self._removed_leaders) >= self._removed_max:  # Doubling the limit keeps many removals cheap.
                self._removed_leaders = {each.name: each for each in self._removed_leaders.values() if each.is_active}
                self._removed_max = 2 * len(self._removed_leaders)
            leader = self._removed_leaders[name] = self._leaders.pop(name)
            for loop, opened in list(self._opened.items()):
                if loop is not None and opened.open:
                    opened.state.leaders.remove(leader)

    def lease(self, name: str, **options: Unpack[LeaseOptions]) -> AgentLease:
        """Hold a lease for a block: ``async with agent.lease(name) as lease``. See `LeaseOptions`.

        Entering raises LeaseHeld if another session or task still holds the lease after ``wait``. The wait continues
        through outages and lost sessions, and `close` ends it with ClientClosed. If the lease is about to be lost, the
        block is cancelled and raises LeaseLost.

        A thread without an event loop uses a plain ``with``, and gets a `SyncLease`. It cannot be cancelled, so it gets
        LeaseLost only at the end of the block, unless the block raises its own exception.
        """
        return AgentLease(self, name, options)

    def guard(self, job: str | None = None) -> AgentGuard:
        """Run a block only while no switch forbids it: ``async with agent.guard(job):``.

        Entering raises SwitchedOff if the job (or, without ``job``, the tenant) is paused, draining or killed. A kill
        also cancels a running block, which then raises SwitchedOff. If the switch state stays unknown for too long, the
        block is cancelled and raises SwitchStateUnknown.
        """
        return AgentGuard(self, job)

    def limit(
        self, name: str, *, tokens: int = 0, wait: Seconds = LIMIT_WAIT_S, priority: int | None = None
    ) -> wiring.limits.Limit:
        """Return a shared `Limit`, for ``async with agent.limit(name):`` around one request.

        ``tokens`` is the number of model tokens that the request uses. Entering raises LimitReached if it would have to
        wait for more than ``wait``. The default is 60 seconds, which a run extends while its other calls make progress.
        """

        async def reach() -> Connection:
            return (await self._reach()).connection

        return wiring.limits.Limit(reach, name, tokens, wait, priority)

    def idempotent(
        self, *, key: Callable[..., str], **options: Unpack[IdempotentOptions]
    ) -> Callable[[Callable[P, T]], Callable[P, T]]:
        """Decorate a function so that it takes effect once per key. Later calls return the stored result.

        ``key`` takes the call's arguments and returns the idempotency key. `IdempotentOptions` describes the other
        options. An async function stays asynchronous, even if another decorator has wrapped it. A plain one runs in the
        caller's thread.

        Errors and the responses of HTTP clients are judged like those of `tenure.effect`. A web route's own response is
        stored, unless its status is 400 or more: that counts as an error, but is still returned. After a crash or an
        error in doubt, later calls raise RecordUnknown until ``tenure dedup resolve`` records the real outcome. If the
        result cannot be serialized or exceeds 900,000 bytes, the first caller still receives it, and later calls raise
        ResultNotKept. After a restore, a new key raises SwitchedOff until an operator resumes the fleet.
        """

        idempotency = wiring.idempotent.Idempotency(key, self.name, **options)

        async def begin(name: str, **begin_options: Any) -> BeginResult:
            return await (await self._reach()).client.begin(name, **begin_options)

        def begin_sync(name: str, **begin_options: Any) -> SyncBeginResult:
            return self._reach_sync().begin(name, **begin_options)

        def apply(function: Callable[P, T]) -> Callable[P, T]:
            if returns_awaitable(function):
                return cast(Callable[P, T], idempotency.decorate(begin, function))
            return idempotency.decorate_sync(begin_sync, function)

        return apply


def _make_lease_handle(function: Handler, state: LeaseState) -> Lease | SyncLease:
    return Lease(state) if returns_awaitable(function) else SyncLease(Lease(state))


async def borrow_client(agent: Agent, *, blocking: bool, wait: float = 0.0) -> Client | SyncClient:
    """Return the agent's client for one call. Unlike after `Agent.connect`, a fork may still close it when idle."""
    if blocking:
        return agent._reach_sync(wait)
    opened = await agent._reach(wait)
    return opened.client


def _reject_reentry(what: str, entered: object) -> None:
    if entered is not None:
        raise RuntimeError(f"a {what} can only be entered once: call agent.{what}(...) in each with statement")


class AgentLease:
    """The context manager that `Agent.lease` returns. Use ``async with``, or ``with`` outside an event loop."""

    def __init__(self, agent: Agent, name: str, options: LeaseOptions) -> None:
        self._agent = agent
        self._name = name
        self._options = options
        self._async_block: LeaseContext | None = None
        self._sync_block: AbstractContextManager[SyncLease] | None = None

    @property
    def _wait(self) -> float:
        return durations.seconds(self._options.get("wait", 0.0), "wait")

    def _deduct_time_since(self, started_at: float) -> LeaseOptions:
        """Return the options, with ``wait`` reduced by the time spent on connecting."""
        waits_forever = self._wait >= durations.LONGEST
        if waits_forever:
            return self._options
        deadline = started_at + self._wait
        return {**self._options, "wait": max(deadline - time.monotonic(), 0.0)}

    async def __aenter__(self) -> Lease:
        started_at = time.monotonic()
        client = (await self._agent._reach(self._wait)).client
        _reject_reentry("lease", self._async_block or self._sync_block)
        self._async_block = client.lease(self._name, **self._deduct_time_since(started_at))
        return await self._async_block.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._async_block is not None
        await self._async_block.__aexit__(kind, error, trace)

    def __enter__(self) -> SyncLease:
        if asyncio._get_running_loop() is not None:
            raise TypeError("'with' would block this event loop: async with agent.lease(name) as lease")
        started_at = time.monotonic()
        client = self._agent._reach_sync(self._wait)
        _reject_reentry("lease", self._async_block or self._sync_block)
        self._sync_block = client.lease(self._name, **self._deduct_time_since(started_at))
        return self._sync_block.__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._sync_block is not None
        self._sync_block.__exit__(kind, error, trace)


class AgentGuard(NeedsAsyncWith):
    """The asynchronous context manager that `Agent.guard` returns."""

    _written = "async with agent.guard(job)"

    def __init__(self, agent: Agent, job: str | None) -> None:
        self._agent = agent
        self._job = job
        self._guard: Guard | None = None

    async def __aenter__(self) -> None:
        client = (await self._agent._reach()).client
        _reject_reentry("guard", self._guard)
        self._guard = client.guard(self._job)
        await self._guard.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._guard is not None
        await self._guard.__aexit__(kind, error, trace)


# ---- forks -----------------------------------------------------------------------------------------------------

_agents: weakref.WeakSet[Agent] = weakref.WeakSet()
_opening_lock = threading.Lock()


def _before_fork() -> None:
    """Close idle clients. gRPC shuts down with the last client, so that the child can start it again."""
    for agent in list(_agents):
        for loop, opened in list(agent._opened.items()):
            # Skip a fork that the I/O thread makes itself. Closing waits for that thread, which would block.
            if opened.usable and opened.idle and not opened.connection.io_thread.is_current:
                agent._opened.pop(loop)
                _close_in_time(opened)


def _close_in_time(opened: _LazyClient) -> None:
    with suppress(errors.TenureError, TimeoutError):
        opened.connection.io_thread.start(opened.state.close).result(FORK_TIMEOUT_S)


def _after_fork_in_child() -> None:
    global _opening_lock
    # Replace the lock. If another thread held it during the fork, it would stay locked forever in the child.
    _opening_lock = threading.Lock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
