"""Serves a client's leaders and jobs until a signal or a call stops it. Both attach as parts (parts.py).

Rules:

* A shutdown starts no new work, gives running functions time to finish, and then cancels them. A second request to stop
  cancels them at once.
* If a shutdown after a signal runs out of time, the process exits.
* The switch state is kept fresh while any work depends on it, including the block of a `Client.guard`.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import threading
import time
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from tenure._base import errors
from tenure._base.durations import Seconds, seconds
from tenure._base.runtime.host_process import exit_hook, forced_exit, techniques
from tenure._base.runtime.loop import wait
from tenure._base.runtime.scopes import wait_uninterrupted
from tenure._base.runtime.signals import Interrupted, handle_signals
from tenure._base.runtime.spawned import is_tracked
from tenure._base.stop_window import StopWindow
from tenure._session.connection import causes
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import Feed, Session
from tenure._session.leases.leases import Leases
from tenure._session.serving.handler_calls import CallerContext
from tenure._session.serving.parts import Part
from tenure._session.serving.stall_reports import StallReports
from tenure._session.serving.status_log import StatusLog
from tenure._session.switches import Guard
from tenure.v1 import election_pb2, session_pb2

log = logging.getLogger("tenure")

SLOTS_MAX = 1_000
# Seconds that `work` waits for cancelled handlers at shutdown. The wait is limited, because a thread that never checks
# ``run.cancelled`` cannot be stopped. `close` waits five times as long, because it cancels handlers without first
# giving them time to finish.
CANCEL_TIMEOUT_S = 5.0
# `recently_cancelled` stays true for this many seconds after the wait for cancelled handlers has timed out.
RECENTLY_CANCELLED_S = 10.0
# If a shutdown that a signal started runs out of time, the process is terminated after this extra delay.
FORCE_EXIT_DELAY_S = 0.5
# At shutdown, the timeout for sending final announcements and reports, and for flushing the log.
FLUSH_TIMEOUT_S = 2.0
# The number of keepalives to send per ``switch_staleness`` period, so that the switch state stays fresh.
KEEPALIVES_PER_STALENESS = 4
# The first request to stop is graceful, and the second cancels the handlers.
STOP_REQUESTS_MAX = 2


class DefaultTimeout(float):
    """A ``finish_timeout`` that the user has not chosen."""


class Serving(Feed):
    def __init__(self, connection: Connection, leases: Leases) -> None:
        self._connection = connection
        self._switches = connection.switches
        self._leases = leases
        # A shutdown waits for the last part first. Any thread may replace this with a longer tuple.
        self.parts: tuple[Part, ...] = ()
        self.drain_ends: list[float] = []  # when draining sidecars stop, for a part that attaches after their pushes
        self.guards: set[Guard] = set()
        self.status = StatusLog(connection.io_thread.writer)
        self._serving = False
        self.caller = CallerContext(None)
        self._stop_requests = 0  # how many times `work` was asked to stop
        self.stop_pending = False
        self._signal: int | None = None  # the first signal that requested a shutdown
        self._exit_deadline = 0.0  # the monotonic time after which a shutdown by signal is forced
        self.finish_timeout = 0.0
        self.has_default_timeout = False
        self._work_ended = threading.Event()
        self._exit_timer: asyncio.TimerHandle | None = None
        self._cancel_now = asyncio.Event()
        self._stopping: asyncio.Event | None = None  # exists only while `work` is running
        self.slots = 0  # 0 once shutdown has started
        self.taking = False  # True while an assigned run may start, which includes the first part of a shutdown
        self.rejection: BaseException | None = None  # the error that has stopped a part, for `work` to raise
        self.closing = False
        # The monotonic time until which to wait for cancelled handlers. None until they are cancelled.
        self._cancel_deadline: float | None = None
        self._switches.on_change = self._check_guards
        self._stall_reports = StallReports(connection, self._check_stalls, self._has_work)

    @property
    def in_owner_process(self) -> bool:
        """True in the process that created the client, and False in a forked child."""
        return self._connection.owner.is_current

    @property
    def busy(self) -> bool:
        return self._has_work() or bool(self.guards)

    @property
    def is_working(self) -> bool:
        return self._stopping is not None

    @property
    def _running(self) -> list[str]:
        return [name for part in reversed(self.parts) for name in part.running]

    async def serve(self, slots: int, stop: asyncio.Event | None, finish_timeout: Seconds | None) -> None:
        """Serve, running async handlers in the caller's event loop. Cancellation starts a graceful shutdown."""
        self._begin_serving(slots, finish_timeout, CallerContext(self._connection.io_thread.mailbox()))
        # This task requests the shutdown when the caller sets ``stop``.
        stopping = None if stop is None else asyncio.ensure_future(self._stop_with(stop))
        # A caller with ``stop`` may take the signals over. A handler or leader that does so stops only itself.
        signals = handle_signals(
            self._request_stop, signal.SIGTERM, signal.SIGINT, needs_signals=lambda: stop is None or is_tracked()
        )
        try:
            with signals, self._stop_at_exit():
                ended, _ = self._connection.io_thread.submit(lambda: self.work(slots, self.finish_timeout))
                cancelled = await wait_uninterrupted(ended, self._request_stop)
        finally:
            self._end_serving()
            if stopping is not None:
                stopping.cancel()
        if cancelled is not None:
            raise cancelled
        ended.result()

    def serve_in_thread(self, slots: int, finish_timeout: Seconds | None) -> None:
        """Serve in a blocking call. An interrupt starts a graceful shutdown and is re-raised after it."""
        self._begin_serving(slots, finish_timeout, CallerContext(None))
        has_ctrl_c = False

        def on_signal(number: int) -> None:
            """Handle SIGTERM and Ctrl-C, so that no KeyboardInterrupt is raised outside the ``try`` below."""
            nonlocal has_ctrl_c
            self.hand_over()
            if number == signal.SIGINT:
                has_ctrl_c = True
                # Passing the signal would allow a forced exit, but Ctrl-C must reach the caller as `Interrupted`.
                self._request_stop()
            else:
                self._request_stop(number)

        try:
            with handle_signals(on_signal, signal.SIGTERM, signal.SIGINT), self._stop_at_exit():
                ended = self._connection.io_thread.start(lambda: self.work(slots, self.finish_timeout))
                interrupt = self._wait_through_interrupts(ended)
        finally:
            self._end_serving()
        if interrupt is not None:
            raise Interrupted(0) if type(interrupt) is KeyboardInterrupt else interrupt
        if has_ctrl_c:
            raise Interrupted(0)
        ended.result()

    def _wait_through_interrupts(self, ended: Future[None]) -> BaseException | None:
        """Block until `work` has ended, and return the first exception that has interrupted the wait, if any.

        Each interrupt but a copy requests a stop. Once a further request would change nothing, the interrupt is raised.
        """
        interrupt: BaseException | None = None
        window = StopWindow()
        while not ended.done():
            try:
                wait(ended)
            except BaseException as error:
                if ended.done():
                    break  # The error is that of `work` itself, or has come too late to matter.
                interrupt = interrupt or error
                if not window.open():
                    continue
                if self._stop_requests >= STOP_REQUESTS_MAX:
                    raise
                self._request_stop()
        return interrupt

    def _begin_serving(self, slots: int, finish_timeout: Seconds | None, caller: CallerContext) -> None:
        timeout = seconds(finish_timeout, "finish_timeout")
        self._connection.check_usable()
        if not 1 <= slots <= SLOTS_MAX:
            raise ValueError(f"slots must be 1 to {SLOTS_MAX}, not {slots}")
        if not any(part.has_functions for part in self.parts):
            raise ValueError("no handler: decorate a function with client.job(...) or agent.leader(...) first")
        if self._serving:
            raise RuntimeError("work() is already running on this client")

        # Reset what an earlier call of `work` has left.
        self._serving = True
        self.caller = caller
        self._stop_requests = 0
        self.stop_pending = False
        self._signal = None
        self.finish_timeout = timeout
        self.has_default_timeout = isinstance(finish_timeout, DefaultTimeout)
        for part in self.parts:
            self._connection.io_thread.post(part.reset)
        self._cancel_now.clear()
        self._work_ended.clear()

    def _stop_at_exit(self) -> AbstractContextManager[None]:
        """Shut down gracefully if the process exits during the block, which only a daemon thread lets it do."""
        if not threading.current_thread().daemon:
            return nullcontext()
        io_thread = self._connection.io_thread
        io_thread.post(io_thread.writer.post, lambda: None)  # The log's thread may be unable to start at exit.

        def start(is_hurried: bool, spent_s: float) -> None:
            self.hand_over(at_once=is_hurried, spent_s=spent_s)
            io_thread.post(self.stop)

        shutdown = exit_hook.Shutdown(start, lambda: io_thread.post(self._stop_now), self._work_ended)
        return exit_hook.stop_at_exit(shutdown)

    async def _stop_with(self, stop: asyncio.Event) -> None:
        await stop.wait()
        self._connection.io_thread.post(self.stop)

    def _request_stop(self, signal_number: int | None = None) -> None:
        """Request a graceful shutdown, or an immediate one if called again. Safe to call from any thread."""
        self._stop_requests += 1
        is_first_signal = signal_number is not None and self._signal is None
        if is_first_signal:
            self._exit_deadline = time.monotonic() + self.finish_timeout + CANCEL_TIMEOUT_S + FORCE_EXIT_DELAY_S
            self._signal = signal_number
            self.hand_over()
        self._connection.io_thread.post(self.stop if self._stop_requests == 1 else self._stop_now)

    def hand_over(self, *, at_once: bool = False, spent_s: float = 0) -> None:
        """Hand over the work that does not finish in time, because the process is ending. Any thread may call this."""
        for part in self.parts:
            self._connection.io_thread.post(part.hand_over, at_once, spent_s)

    async def work(self, slots: int, finish_timeout: float) -> None:
        """Serve until `stop` is called, and then shut down gracefully. Runs on the I/O thread."""
        self._stopping = asyncio.Event()
        self.rejection = None
        if self.stop_pending:  # `stop` was called before this task started
            self._stopping.set()
        self._cancel_deadline = None
        self.slots = slots
        self.taking = True
        self.adjust_keepalives(self._connection.session)
        for part in self.parts:
            part.start()
        self._stall_reports.start()
        await self._stopping.wait()

        self.slots = 0
        for part in self.parts:
            part.begin_shutdown()
        await self._finish(finish_timeout)
        for part in self.parts:
            part.end_shutdown()
        self._work_ended.set()
        if self._signal is not None and techniques.enabled("exit"):
            self._schedule_forced_exit()
        if self.rejection is not None:
            raise self.rejection

    def _schedule_forced_exit(self) -> None:
        """End the process after a signal even if `work` cannot return, as in a blocked event loop."""
        delay_s = max(self._exit_deadline - time.monotonic(), FORCE_EXIT_DELAY_S)
        if any(part.must_end_before_close and part.running for part in self.parts):
            delay_s = FORCE_EXIT_DELAY_S
        self._exit_timer = asyncio.get_running_loop().call_later(delay_s, self._force_exit)

    def _end_serving(self) -> None:
        """Record that `work` has returned. Cancel the forced exit unless a handler is still running."""
        self._serving = False
        self._work_ended.set()
        if not self._running:
            self._connection.io_thread.post(self._cancel_exit)

    def _cancel_exit(self) -> None:
        if self._exit_timer is not None:
            self._exit_timer.cancel()

    def _force_exit(self) -> None:
        """Terminate the process, as an unhandled signal would, because the shutdown has run out of time."""
        assert self._signal is not None
        active = self._running
        what = f"the handlers of {', '.join(active)} are still running" if active else "the event loop is blocked"
        log.error("shutdown after signal %d timed out because %s; exiting now", self._signal, what)
        self._connection.io_thread.writer.flush(FLUSH_TIMEOUT_S)
        forced_exit.exit_now(self._signal)

    def stop(self) -> None:
        self.stop_pending = True
        for part in self.parts:
            part.stop()
        if self._stopping is not None:
            self._stopping.set()

    def _stop_now(self) -> None:
        """Stop serving and cancel running handlers without waiting for them to finish."""
        self.stop()
        self._cancel_now.set()

    async def _finish(self, timeout: float) -> None:
        """Stop taking runs and wait for running handlers. Cancel them after ``timeout`` or on a second stop request."""
        if not self.closing:  # `close` gives handlers no time to finish.
            await self._drain_until_second_stop(timeout)
        self.taking = False
        # `begin_close` may already have set a longer deadline.
        if not self._cancel_deadline:
            self._cancel_deadline = time.monotonic() + CANCEL_TIMEOUT_S
        # Begun effects may have outlasted the timeout, and that must not shorten the rest of the shutdown.
        self._exit_deadline = max(self._exit_deadline, time.monotonic() + CANCEL_TIMEOUT_S + FORCE_EXIT_DELAY_S)
        for part in self.parts:
            part.cancel(causes.STOPPED)
        await self._wait_for_final_reports()
        self._stopping = None
        self.adjust_keepalives(self._connection.session)

    async def _drain_until_second_stop(self, timeout: float) -> None:
        draining = asyncio.ensure_future(self._drain(timeout))
        second_stop = asyncio.ensure_future(self._cancel_now.wait())
        await asyncio.wait([draining, second_stop], return_when=asyncio.FIRST_COMPLETED)
        draining.cancel()
        second_stop.cancel()

    async def _drain(self, timeout: float) -> None:
        deadline = asyncio.get_running_loop().time() + timeout
        for part in reversed(self.parts):
            await part.drain(deadline)

    async def _wait_for_final_reports(self) -> None:
        """Wait for cancelled functions to finish, and then for their reports to be sent."""
        for part in reversed(self.parts):
            await part.wait_until_stopped(self._seconds_to_cancel_deadline())
        for part in self.parts:
            await part.flush()

    def _seconds_to_cancel_deadline(self) -> float:
        if self._cancel_deadline is None:
            return 0
        return max(self._cancel_deadline - time.monotonic(), 0)

    @property
    def recently_cancelled(self) -> bool:
        """True if the client has recently cancelled its handlers and waited for them."""
        return self._cancel_deadline is not None and time.monotonic() < self._cancel_deadline + RECENTLY_CANCELLED_S

    def begin_close(self) -> None:
        """Stop taking runs, and cancel all handlers and guarded blocks."""
        self.closing = True
        self.taking = False
        if not self._cancel_deadline:
            # Wait longer than `work` does, because these handlers have had no time to finish.
            self._cancel_deadline = time.monotonic() + 5 * CANCEL_TIMEOUT_S
        self.stop()
        for part in self.parts:
            part.cancel(causes.CLIENT_CLOSED)
        for guard in list(self.guards):
            guard.cut(errors.ClientClosed("the client is being closed", reason="CLIENT_CLOSED"))

    async def close(self) -> None:
        """Cancel all handlers and guarded blocks. Wait for the handlers to finish and for their reports."""
        self.begin_close()
        await self._wait_for_final_reports()

    def runs_user_code(self, task: asyncio.Task[Any] | None) -> bool:
        """Return whether ``task`` runs a handler, a leader or a guarded block. It must not wait for `close`."""
        if task is None:
            return False
        if any(part.runs_in(task) for part in self.parts):
            return True
        return any(guard.task is task for guard in list(self.guards))

    # ---- session events ----------------------------------------------------------------------------------------

    def on_attach(self, session: Session, attached: session_pb2.Attached) -> None:
        self._switches.update(session, attached.switches)
        self.adjust_keepalives(session)
        for part in self.parts:
            part.on_attach(session, attached)

    def on_push(self, session: Session, push: session_pb2.Push) -> None:
        if push.HasField("switches"):
            self._switches.update(session, push.switches)
        elif push.HasField("step_down"):
            self._leases.step_down(session, push.step_down.name, push.step_down.token, push.step_down.deadline_ms)
        elif push.HasField("draining"):
            self.drain_ends.append(asyncio.get_running_loop().time() + push.draining.stops_in_ms / 1000)
        for part in self.parts:
            part.on_push(session, push)

    def on_session_end(self, session: Session) -> None:
        for part in self.parts:
            part.on_session_end(session)

    def tick(self, session: Session, now: float) -> float:
        """Stop the work whose switch state is too old, and let the parts check their deadlines."""
        next_check = float("inf")
        if self.guards or any(part.needs_switches(session) for part in self.parts):
            if self._switches.stops():
                self._check_guards()
            elif not self._switches.fail_open:  # With this setting, an old switch state never stops any work.
                next_check = self._switches.stops_at()
        return min([next_check, *(part.tick(session, now) for part in self.parts)])

    def _check_stalls(self) -> list[election_pb2.Stall]:
        return [stall for part in self.parts for stall in part.check_stalls()]

    def _has_work(self) -> bool:
        return self._serving or any(part.busy for part in self.parts)

    def _check_guards(self) -> None:
        for guard in list(self.guards):
            guard.check_switches()
        for part in self.parts:
            part.check_switches()

    def watch_switches(self) -> None:
        """Adjust the keepalive rate after a `Client.guard` block starts or ends."""
        session = self._connection.session
        self.adjust_keepalives(session)
        session.hooks.rearm()

    def adjust_keepalives(self, session: Session) -> None:
        """Send keepalives often enough to keep the switch state fresh, but only while any work depends on it."""
        needed = self.is_working or any(part.busy for part in self.parts) or bool(self.guards)
        within = self._switches.staleness / KEEPALIVES_PER_STALENESS if needed else float("inf")
        session.renew_within(within)
