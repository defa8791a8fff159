"""The I/O thread: a background thread with the event loop that all clients of a process share.

Rules:

* The I/O thread renews sessions, reads streams and checks deadlines. An application therefore keeps its leases and runs
  while its own event loop or thread is busy or blocked.
* User code never runs on the I/O thread. Handlers, ``with`` blocks and callbacks run in the user's event loop or in
  another thread.
* The I/O thread never writes log output, because a full pipe would block it. A separate thread writes its log records.
* Calls reach the I/O thread in the order in which they were posted, and results come back in order too.
* If an event loop runs several handlers or ``with`` blocks, the calls of one iteration start together when it ends.
  They then share a message and a commit. If the loop is blocked, they start with the next check for stalls.
* The I/O thread runs until the process exits. gRPC is bound to its event loop, so users can close their own loops.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import functools
import logging
import math
import os
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, TypeVar

from tenure._base import errors
from tenure._base.escaping import EscapingFilter
from tenure._base.raised import result_of
from tenure._base.runtime import forks
from tenure._base.runtime.mailbox import CallbackThread, Mailbox
from tenure._base.runtime.stalls import PING_INTERVAL_S
from tenure._base.tracebacks import TrimmingFilter

log = logging.getLogger("tenure")

P = ParamSpec("P")
T = TypeVar("T")
Work = Callable[[], Coroutine[Any, Any, T]]

# A thread that waits for a result wakes up this often, so that signal handlers can run.
INTERRUPT_SEEN_S = 0.5
# At process exit, each cleanup step (such as closing open clients) may take this long.
EXIT_TIMEOUT_S = 2.0
TURN_TIMEOUT_S = 1.0
PAUSE_PER_DEADLINE_S = 2e-6


class Deadlines:
    """Tracks many deadlines with one event loop timer. This is cheap, because most deadlines are discarded early."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._ends: dict[object, tuple[float, Callable[[], object]]] = {}
        self._timer_due_at = math.inf
        self._timer: asyncio.TimerHandle | None = None

    def add(self, what: object, at: float, end: Callable[[], object]) -> None:
        """Call ``end`` at the monotonic time ``at``, unless the key ``what`` is discarded first."""
        self._ends[what] = (at, end)
        if at < self._timer_due_at:
            self._set_timer(at)

    def discard(self, what: object) -> None:
        self._ends.pop(what, None)

    def _set_timer(self, until: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due_at = until
        self._timer = self._loop.call_later(max(until - time.monotonic(), 0.0), self._expire)

    def _expire(self) -> None:
        """Call the function of each deadline that has passed, and set the timer for the next one."""
        now = time.monotonic()
        self._timer_due_at = math.inf
        self._timer = None
        expired = [what for what, (at, _) in self._ends.items() if at <= now]
        for what in expired:
            _, end = self._ends.pop(what)
            end()
        nearest = min((at for at, _ in self._ends.values()), default=math.inf)
        # Each expiry scans all deadlines, so thousands of them expire in batches, or the scans would fill the thread.
        nearest = max(nearest, now + len(self._ends) * PAUSE_PER_DEADLINE_S)
        # One of those functions may have added a deadline, and so have set the timer already.
        if nearest < self._timer_due_at:
            self._set_timer(nearest)


class _RemoteTask(Generic[T]):
    """A coroutine that runs on the I/O thread on behalf of a caller in another thread."""

    def __init__(
        self, work: Work[T], deliver: Callable[[asyncio.Task[T]], object], undo: Callable[[T], object] | None
    ) -> None:
        self._work = work
        self._deliver = deliver
        self._undo = undo
        self._task: asyncio.Task[T] | None = None
        self._abandoned = False

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._work())
        forks.keep_from_child(task=self._task)
        self._task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[T]) -> None:
        """Deliver the outcome. Undo it if the caller has stopped waiting, or its event loop is closed."""
        if self._abandoned or self._deliver(task) is False:
            self._undo_result(task)

    def abandon(self) -> None:
        """Cancel the task because the caller has stopped waiting. If the task has succeeded, undo its result."""
        self._abandoned = True
        if self._task is None:
            return
        was_running = self._task.cancel()
        if not was_running:
            self._undo_result(self._task)

    def _undo_result(self, task: asyncio.Task[T]) -> None:
        """Pass the result of a successful task to ``undo``, at most once."""
        undo = self._undo
        self._undo = None
        has_succeeded = not task.cancelled() and task.exception() is None
        if has_succeeded and undo is not None:
            undo(task.result())


class _RemoteIterator(Generic[T]):
    """An async iterator that is opened, advanced and closed on the I/O thread."""

    def __init__(self, open_: Callable[[], AsyncIterator[T]]) -> None:
        self._open = open_
        self._iterator: AsyncIterator[T] | None = None

    async def step(self) -> T:
        if self._iterator is None:
            self._iterator = self._open()
        return await anext(self._iterator)

    async def close(self) -> None:
        if (close := getattr(self._iterator, "aclose", None)) is not None:
            await close()


def _new_loop() -> asyncio.AbstractEventLoop:
    """Create the I/O thread's event loop, using uvloop if the application runs on uvloop.

    uvloop is used only on Linux, because its clock may differ from ``time.monotonic`` on other systems.
    """
    uvloop = sys.modules.get("uvloop") if sys.platform == "linux" else None
    factory = uvloop if uvloop and isinstance(asyncio._get_running_loop(), uvloop.Loop) else asyncio
    loop: asyncio.AbstractEventLoop = factory.new_event_loop()
    return loop


class IOThread:
    """The I/O thread and its event loop. The module docstring lists the rules."""

    def __init__(self) -> None:
        self.owner = forks.Owner()
        self.loop = _new_loop()
        self.deadlines = Deadlines(self.loop)
        self._inbox = Mailbox(self.loop)
        self._mailboxes: dict[asyncio.AbstractEventLoop, Mailbox] = {}
        # Threads for synchronous callbacks and for log output.
        self.callbacks = CallbackThread("tenure-callbacks")
        self.writer = CallbackThread("tenure-log")
        # Maps each open client to the function that closes it at process exit.
        self.open: dict[object, Work[None]] = {}
        self._pinging = False
        self._thread = threading.Thread(target=self._run, name="tenure-client", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()

    @property
    def is_current(self) -> bool:
        return threading.get_ident() == self._thread.ident

    def post(self, function: Callable[..., object], *arguments: Any) -> None:
        """Call a function on the I/O thread, after all calls that were posted earlier.

        On the I/O thread itself, the function is called immediately. In a forked child, it is not called.
        """
        if self.is_current:
            function(*arguments)
        elif self.owner.is_current:
            is_posted = self._inbox.post(function, *arguments)
            if not is_posted:
                raise errors.ClientClosed("the process is ending", reason="CLIENT_CLOSED")

    def mailbox(self) -> Mailbox:
        """Return the mailbox of the running event loop."""
        loop = asyncio.get_running_loop()
        found = self._mailboxes.get(loop)
        if found is None:
            # Nothing reports that a loop has closed, so old mailboxes are dropped whenever a new one is added.
            for closed in [each for each in list(self._mailboxes) if each.is_closed()]:
                self._mailboxes.pop(closed, None)
            forks.keep_from_child(loop=loop)
            found = self._mailboxes[loop] = Mailbox(loop, self.loop)
        return found

    def watch_for_stalls(self) -> None:
        """Start checking for blocked event loops. Checking stops when no handler or ``with`` block is running."""
        if not self._pinging:
            self.post(self._start_pinging)

    def _start_pinging(self) -> None:
        if not self._pinging:  # Several threads may have asked at once.
            self._ping_loops()

    def _ping_loops(self) -> None:
        """Ping the event loops that run user code, and repeat while there are any."""
        # Reset the flag before scanning the loops, so that a handler that starts during the scan restarts the checks.
        self._pinging = False
        active = [each for each in list(self._mailboxes.values()) if each.active_scopes and not each.loop.is_closed()]
        self._pinging = bool(active)
        self._flush()  # A blocked loop cannot flush the calls that it has submitted.
        for mailbox in active:
            mailbox.stall_detector.ping()
        if active:
            self.loop.call_later(PING_INTERVAL_S, self._ping_loops)

    # ---- calls from event loops --------------------------------------------------------------------------------------

    def submit(
        self, work: Work[T], undo: Callable[[T], object] | None = None
    ) -> tuple[asyncio.Future[T], _RemoteTask[T]]:
        """Start a coroutine on the I/O thread. Return a future in the caller's event loop, and the remote task."""
        self.owner.check()
        mailbox = self.mailbox()
        future: asyncio.Future[T] = mailbox.loop.create_future()
        remote = _RemoteTask(work, functools.partial(mailbox.post, _copy_outcome, future), undo)
        self.post_soon(remote.start)
        return future, remote

    def post_soon(self, function: Callable[[], object]) -> None:
        """Like `post`, but if the caller's event loop runs several handlers, wait for the end of its iteration.

        Other handlers may submit calls in this iteration. Starting them together lets them share a commit.
        """
        loop = asyncio._get_running_loop()
        mailbox = None if loop is None else self._mailboxes.get(loop)
        if mailbox is not None and mailbox.active_scopes > 1 and not self.loop.is_closed():
            self._inbox.add(function)
            mailbox.loop.call_soon(self._flush)
        else:
            self.post(function)

    def _flush(self) -> None:
        if self.owner.is_current:
            self._inbox.flush()

    async def run_async(self, work: Work[T], undo: Callable[[T], object] | None = None) -> T:
        """Run a coroutine on the I/O thread, and await its result in the caller's event loop.

        If the caller is cancelled, it stops waiting immediately and the coroutine is cancelled. If the coroutine has
        already succeeded by then, its result is passed to ``undo``.
        """
        if self.is_current:
            return await work()
        future, remote = self.submit(work, undo)
        try:
            return await future
        except asyncio.CancelledError:
            self.post(remote.abandon)
            raise

    async def await_shielded(self, start: Callable[[], asyncio.Future[T]]) -> T:
        """Call ``start`` on the I/O thread and await the future that it returns.

        Cancelling the caller does not cancel the future.
        """
        if self.is_current:
            return await asyncio.shield(start())
        self.owner.check()
        mailbox = self.mailbox()
        future: asyncio.Future[T] = mailbox.loop.create_future()

        def start_and_forward() -> None:
            start().add_done_callback(functools.partial(mailbox.post, _copy_outcome, future))

        self.post(start_and_forward)
        return await future

    async def iterate(self, open_: Callable[[], AsyncIterator[T]]) -> AsyncIterator[T]:
        """Yield the items of an async iterator that runs on the I/O thread."""
        remote = _RemoteIterator(open_)
        try:
            while True:
                try:
                    item = await self.run_async(remote.step)
                except StopAsyncIteration:
                    return
                yield item
        finally:
            self._close_later(remote)

    def _close_later(self, remote: _RemoteIterator[Any]) -> None:
        """Close an iterator on the I/O thread, without waiting for that.

        The garbage collector can trigger cleanup in any thread, including one that the I/O thread is waiting for.
        Waiting here would then deadlock.
        """
        if self.owner.is_current:
            with suppress(errors.ClientClosed):
                self.post(_RemoteTask(remote.close, deliver=lambda _: True, undo=None).start)

    # ---- calls from threads ------------------------------------------------------------------------------------------

    def start(self, work: Work[T]) -> concurrent.futures.Future[T]:
        """Start a coroutine on the I/O thread. Pass the returned future to `wait` to get the result."""
        outcome, _ = self._submit_from_thread(work, undo=None)
        return outcome

    def iterate_blocking(self, open_: Callable[[], AsyncIterator[T]]) -> Iterator[T]:
        """Yield the items of an async iterator that runs on the I/O thread, and block while waiting for each."""
        remote = _RemoteIterator(open_)
        try:
            while True:
                try:
                    item = self.run(remote.step)
                except StopAsyncIteration:
                    return
                yield item
        finally:
            self._close_later(remote)

    def _submit_from_thread(
        self, work: Work[T], undo: Callable[[T], object] | None
    ) -> tuple[concurrent.futures.Future[T], _RemoteTask[T]]:
        self.owner.check()
        if self.is_current:
            raise RuntimeError("a callback of the synchronous client must not wait for the client: use another thread")
        outcome: concurrent.futures.Future[T] = concurrent.futures.Future()
        remote = _RemoteTask(work, functools.partial(_copy_outcome, outcome), undo)
        self.post(remote.start)
        return outcome, remote

    def run(self, work: Work[T], undo: Callable[[T], object] | None = None) -> T:
        """Run a coroutine on the I/O thread, and block the calling thread until it finishes.

        An exception such as KeyboardInterrupt cancels the coroutine. If the coroutine has already succeeded by then,
        its result is passed to ``undo``.
        """
        outcome, remote = self._submit_from_thread(work, undo)
        try:
            return wait(outcome)
        except BaseException:
            has_coroutine_failed = outcome.done() and outcome.exception() is not None
            if not has_coroutine_failed:  # The wait was interrupted.
                self.post(remote.abandon)
            raise

    # ---- shutdown ----------------------------------------------------------------------------------------------------

    def end(self) -> None:
        """Close all open clients and stop the I/O thread. Called at process exit."""
        if not self.owner.is_current or not self._thread.is_alive():
            return
        closing = [self.start(close) for close in list(self.open.values())]
        concurrent.futures.wait(closing, EXIT_TIMEOUT_S)
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.writer.flush(EXIT_TIMEOUT_S)

        # The I/O thread has exited, so this thread runs its loop to clean up the remaining tasks.
        left = asyncio.all_tasks(self.loop)
        for task in left:
            task.cancel()
        if left:
            self.loop.run_until_complete(asyncio.wait(left, timeout=EXIT_TIMEOUT_S))
        self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        self.loop.close()


def _copy_outcome(future: asyncio.Future[T] | concurrent.futures.Future[T], task: asyncio.Future[T]) -> None:
    if future.done():
        return
    try:
        future.set_result(_outcome(task))
    except BaseException as error:  # noqa: BLE001  re-raised in the caller
        future.set_exception(error)


def _outcome(task: asyncio.Future[T]) -> T:
    if task.cancelled():
        raise errors.ClientClosed("the client was closed during the call", reason="CLIENT_CLOSED")
    return task.result()


def wait(outcome: concurrent.futures.Future[T]) -> T:
    """Block until the future is done and return its result, without missing a Ctrl-C.

    Python runs signal handlers in the main thread. A signal does not wake that thread if it was delivered to another
    thread, or if it arrived just before the wait. This function therefore wakes up periodically.
    """
    while True:
        with suppress(TimeoutError):
            return result_of(outcome, INTERRUPT_SEEN_S)
        # The TimeoutError may have been the future's own exception.
        if outcome.done():
            return result_of(outcome)


class _LogOffloader(logging.Filter):
    def filter(self, record: logging.LogRecord) -> bool:
        """Pass a record of the I/O thread to the writer thread, which logs it instead."""
        io_thread = _current
        if io_thread is None or not io_thread.is_current:
            return True
        # format now, because the arguments may change
        record.msg = record.getMessage()
        record.args = None
        io_thread.writer.post(log.handle, record)
        return False


log.addFilter(TrimmingFilter())
log.addFilter(EscapingFilter())
log.addFilter(_LogOffloader())


# ---- the process-wide instance ---------------------------------------------------------------------------------

_current: IOThread | None = None
_creation_lock = threading.Lock()


def current() -> IOThread:
    """Return the I/O thread of this process, starting it on first use."""
    global _current
    with _creation_lock:
        if _current is None or not _current.owner.is_current:
            _current = IOThread()
            atexit.register(_current.end)
        return _current


class _Connection(Protocol):
    io_thread: IOThread


class _HasConnection(Protocol):
    """An object that belongs to a connection."""

    @property
    def _connection(self) -> _Connection: ...


R = TypeVar("R", bound=_HasConnection)


def on_io_thread(
    method: Callable[Concatenate[R, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[R, P], Coroutine[Any, Any, T]]:
    """Decorate an async method so that it runs on the I/O thread, from whichever event loop it is awaited."""

    @functools.wraps(method)
    async def wrapper(self: R, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._connection.io_thread.run_async(functools.partial(method, self, *args, **kwargs))

    return wrapper


def _before_fork() -> None:
    """Let the I/O thread drop its references to clients that were just closed, so that gRPC can stop (forks.py)."""
    io_thread = _current
    if io_thread is None or not io_thread.owner.is_current:
        return  # This process has no I/O thread of its own.
    if io_thread.is_current:
        return  # The I/O thread cannot wait for itself.
    if forks.clients:
        return  # gRPC cannot stop while a client is open.
    # Make two round trips to the I/O thread. After the first, the thread may still be in the loop iteration that
    # references the closed clients. The second proves that this iteration has finished.
    for _ in range(2):
        passed = threading.Event()
        with suppress(errors.ClientClosed):
            io_thread.post(passed.set)
            passed.wait(TURN_TIMEOUT_S)


def _after_fork_in_child() -> None:
    global _creation_lock
    # Replace the lock. If another thread held it during the fork, it would stay locked forever in the child.
    _creation_lock = threading.Lock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
