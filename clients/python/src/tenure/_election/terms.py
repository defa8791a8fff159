"""One term of a leader: the call of its function under one grant of the lease. leaders.py has the rules."""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from tenure._base import errors
from tenure._base.raised import as_exc_info
from tenure._base.runtime import forks
from tenure._base.runtime.host_process import exits
from tenure._base.tracebacks import describe_error
from tenure._election.key_waits import KeyWait
from tenure._session.connection.session import GET_LEASE
from tenure._session.leases.state import LeaseState
from tenure._session.serving.handler_calls import CallerContext, Handler, HandlerCall, is_async
from tenure._session.serving.stall_reports import build_stall
from tenure.v1 import election_pb2, lease_pb2

log = logging.getLogger("tenure")

POLL_S = 0.25
# The healthy terms of one session together check themselves about this often, apart from their deadlines.
CHECKS_PER_S = 100
LEFTOVERS_POLL_S = 0.05
STANDBY_POLL_S = 1.0
# Seconds after which the log reports a function that was asked to stop.
STUCK_AFTER_S = 5.0
# The wait for cancelled leftover tasks is limited, because a library's permanent task may ignore its cancellation.
TASKS_TIMEOUT_S = 10.0
UNREQUESTED_CANCELLATION = (
    "the function ended with CancelledError, although it was not asked to stop. If it awaits a task that it has "
    "cancelled, use `await asyncio.wait([task])`. To stop leading, call agent.remove_leader(name)"
)


def tolerated_block_s(heartbeat_timeout_s: float, ttl_s: float) -> float:
    """Return how long a leader's event loop may be blocked. A timeout below the TTL shows as a missed heartbeat."""
    return ttl_s if heartbeat_timeout_s == math.inf else max(heartbeat_timeout_s, ttl_s)


class Term:
    """Calls a leader's function, stops it, and waits for its end. The public methods run on the I/O thread."""

    def __init__(
        self, lease: LeaseState, caller: CallerContext, heartbeat_timeout_s: float, named_tasks: set[str]
    ) -> None:
        """``named_tasks`` has the coroutines that earlier terms have left behind, which are not logged again."""
        assert caller.mailbox is not None
        self._lease = lease
        self._connection = lease.connection
        self._mailbox = caller.mailbox
        self._heartbeat_timeout_s = heartbeat_timeout_s
        lease.expects_heartbeats = heartbeat_timeout_s < math.inf
        self._named_tasks = named_tasks
        self._now = asyncio.get_running_loop().time
        self._granted_at = self._now()
        self._waits_to_start_since = self._granted_at
        # The lock decides between the function's start and its withdrawal, which happen in different threads.
        self._start_lock = threading.Lock()
        self._has_begun = False
        self._is_in_loop = False
        self._is_stopping = False  # True from the first request to stop. The function may learn of it later.
        self._stopped_at = math.inf
        self._cancelled_at = math.inf  # when the function's event loop has handled the stop
        self._stalled_at = math.inf
        self._report_stuck_at = math.inf
        self._is_shutting_down = False
        self._passing_on: asyncio.Task[None] | None = None
        self.has_passed_on = False
        self.call = HandlerCall(asyncio.get_running_loop().create_future(), caller)
        self._disturbed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.may_stall = False  # True once it was asked to stop, or has ended
        self._key_wait = KeyWait(lease, self.call.context)
        self._stop_step: asyncio.Task[None] | None = None  # waits for open keys, or later watches the cleanup

    @property
    def is_running(self) -> bool:
        """True until the function and its executor calls have ended."""
        self.call.check_loop_closed()
        return not self.call.outcome.done() or bool(self.call.tracker.calls())

    @property
    def lease(self) -> LeaseState:
        return self._lease

    @property
    def has_begun(self) -> bool:
        return self._has_begun

    @property
    def age_s(self) -> float:
        return self._now() - self._granted_at

    @property
    def _tolerated_block_s(self) -> float:
        ttl_s = self._lease.session.ttl_s
        return tolerated_block_s(self._heartbeat_timeout_s, ttl_s) if self._is_in_loop else ttl_s

    def stop(self, why: str, end: election_pb2.TermEnd.ValueType = election_pb2.TERM_END_UNSPECIFIED) -> None:
        """Ask the function to stop now, even if it has open keys."""
        self._key_wait.abort()
        self._record_stop(why, end)
        self._dismiss()

    def stop_gracefully(self, why: str, within_s: float, *, is_shutdown: bool = False) -> None:
        """Ask the function to stop once its open keys have finished, or after ``within_s`` seconds (key_waits.py)."""
        self._is_shutting_down |= is_shutdown
        if self._is_in_loop:  # A thread is not cancelled, so its keys finish anyway.
            self._key_wait.limit(within_s)
        end = election_pb2.TERM_END_SHUTDOWN if is_shutdown else election_pb2.TERM_END_UNSPECIFIED
        if not self._record_stop(why, end):
            return
        if self._key_wait.begin():
            log.info("leader %s first finishes its open idempotency keys", self._lease.name)
            self._stop_step = self._connection.spawn(self._dismiss_after_keys())
        else:
            self._dismiss()

    def _record_stop(self, why: str, end: election_pb2.TermEnd.ValueType) -> bool:
        """Record the reason for the term's end. Return False if it has one already."""
        if self._is_stopping or self.call.outcome.done():
            return False
        log.info("leader %s must stop: %s", self._lease.name, why)
        self._is_stopping = True
        self._disturb()
        self._lease.term_end = end
        return True

    def _disturb(self, _cause: object = None) -> None:
        """Check the term now, and often from now on."""
        if not self.may_stall:
            self.may_stall = True
            self._disturbed.set_result(None)

    async def _dismiss_after_keys(self) -> None:
        await self._key_wait.finish()
        self._dismiss()

    def _dismiss(self) -> None:
        """Pass the stop on to the function. Only the first call has an effect, so that its cleanup is not cancelled."""
        lease = self._lease
        if lease.dismissal is not None or self.call.outcome.done():
            return
        if self._stop_step is not None:
            lease.restart_heartbeat_timeout()  # A function whose key was delayed could send none.
        self._stopped_at = self._now()
        self._report_stuck_at = self._stopped_at + STUCK_AFTER_S
        with self._start_lock:
            lease.dismiss()
            if not self._has_begun:  # It never will, so the release need not wait for a blocked event loop.
                self.call.settle(value=None, failure=None)
        self._mailbox.post(self._cancel_function)
        if self._is_in_loop and not self.call.outcome.done():
            self._stop_step = self._connection.spawn(self._key_wait.unblock_cleanup())

    def find_stall(self) -> election_pb2.Stall | None:
        now = self._now()
        ignored_at = min(self._stopped_at + self._tolerated_block_s, self._cancelled_at + self._lease.session.ttl_s)
        if now >= self._stalled_at:
            cause = election_pb2.STALL_CAUSE_MISSED_HEARTBEAT
            since = self._stalled_at
        elif now >= ignored_at and not self._is_shutting_down:
            cause = election_pb2.STALL_CAUSE_IGNORED_STOP
            since = self._stopped_at
        else:
            return None
        return build_stall(cause, now - since, self.call.find_line(), lease=self._lease.name)

    async def run(self, function: Handler, handle: object) -> None:
        """Call the function. Return when its work has ended, or when a closing client can wait no longer."""
        self._start(function, handle)
        outcome = self.call.outcome
        outcome.add_done_callback(self._disturb)
        self._lease.on_end = self._disturb
        while not outcome.done():
            self._check_start()
            self._check_progress()
            if self._connection.too_late():
                break
            if self.may_stall:
                await asyncio.wait({outcome}, timeout=POLL_S)
            else:
                await asyncio.wait({self._disturbed}, timeout=self._compute_rest_s())
            # A task in a closed event loop would never report its end.
            self.call.check_loop_closed()
            if not self._lease.valid:  # No loss is reported if the function itself releases or transfers the lease.
                self.stop("it no longer holds the lease")
        if self._stop_step is not None:
            self._stop_step.cancel()
        if outcome.done():
            self._record_outcome()
            await self._end_leftovers()
        else:
            self._key_wait.reject_delayed()
        if self._passing_on is not None:
            self._passing_on.cancel()
        if self.is_running and not self.has_passed_on:
            log.error(
                "leader %s is still running at close, and loses its lease when the session expires", self._lease.name
            )

    def _compute_rest_s(self) -> float:
        """Return the time to the next check of an undisturbed term. A long one ends on a second, with the others."""
        rest_s = min(
            len(self._lease.session.leases) / CHECKS_PER_S, self._heartbeat_timeout_s - self._lease.since_heartbeat_s
        )
        if not self._has_begun:
            rest_s = min(rest_s, self._waits_to_start_since + self._tolerated_block_s - self._now())
        return rest_s - (self._now() + rest_s) % 1 if rest_s > 2 else max(rest_s, POLL_S)

    def _check_start(self) -> None:
        limit_s = self._tolerated_block_s
        if not self._has_begun and self._now() >= self._waits_to_start_since + limit_s:
            log.error("leader %s could not start within %g s, so its lease passes on", self._lease.name, limit_s)
            self.stop("it has not started", election_pb2.TERM_END_NOT_STARTED)

    def _check_progress(self) -> None:
        """Stop a function that has missed its heartbeat, and log one that ignores its stop."""
        lease = self._lease
        waits_for_keys = self._is_stopping and self._stopped_at == math.inf
        is_excused = self._is_shutting_down or waits_for_keys
        needs_heartbeat = self._has_begun and self._passing_on is None and not is_excused
        if needs_heartbeat and lease.since_heartbeat_s >= self._heartbeat_timeout_s and self.is_running:
            line = self.call.find_line()
            why = f"no heartbeat for {self._heartbeat_timeout_s:g} s" + (f", in {line}" if line else "")
            log.error("leader %s has stalled: %s", lease.name, why)
            self._stalled_at = self._now()
            self.stop(why, election_pb2.TERM_END_STALLED)
            lease.term_error = lease.term_error or why
            self._passing_on = self._connection.spawn(self._pass_on())
        if self._now() >= self._report_stuck_at:
            self._report_stuck_at = math.inf
            log.error(
                "leader %s has not stopped, so this replica cannot lead again. A coroutine must let CancelledError "
                "pass, and a plain function must return when lease.wait_cancelled(seconds) is true",
                lease.name,
            )

    async def _pass_on(self) -> None:
        """Give a stalled function a TTL to end, and then release its lease as soon as a standby waits."""
        lease = self._lease
        await asyncio.sleep(lease.session.ttl_s)
        request = lease_pb2.GetLeaseRequest(name=lease.name)
        timeout = self._connection.options.timeout
        while lease.session.ended is None:
            with suppress(errors.TenureError):
                found = await self._connection.call(GET_LEASE, lambda: request, timeout=timeout, session=lease.session)
                if found.lease.waiter_count:
                    log.error("leader %s loses its lease while it runs. Only fencing stops its writes", lease.name)
                    lease.term_end = election_pb2.TERM_END_STALLED
                    self.has_passed_on = True
                    lease.take_from_holder()
                    return
            await asyncio.sleep(STANDBY_POLL_S)

    def _stop_for_exit(self, error: RuntimeError) -> None:
        """End the term after ``sys.exit`` in one of its tasks, which the function may never await."""
        if not self._is_stopping and not self.call.outcome.done():
            log.error("leader %s failed, and steps down", self._lease.name, exc_info=as_exc_info(error))
            self._lease.term_error = describe_error(error)
            self.stop(str(error), election_pb2.TERM_END_FAILED)

    def _set_outcome(self, error: BaseException | None) -> None:
        if isinstance(error, asyncio.CancelledError):
            # An event loop that ends cancels `work` too, whose request to stop arrives here first.
            failure = RuntimeError(UNREQUESTED_CANCELLATION)
            failure.__cause__ = error
            error = None if self._is_stopping else failure
        self.call.settle(None, error)

    def _record_outcome(self) -> None:
        """Log a failure. Unless the function was asked to stop, its outcome is the reason for the term's end."""
        lease = self._lease
        error = None if self.call.outcome.cancelled() else self.call.outcome.exception()
        # Raising the loss of its own lease is a normal way for the function to stop.
        if isinstance(error, errors.LeaseLost) and error.token == lease.token:
            return
        if error is not None:
            log.error("leader %s failed, and steps down", lease.name, exc_info=as_exc_info(error))
        if not self._is_stopping and (self._has_begun or error is not None):
            lease.term_end = election_pb2.TERM_END_RETURNED if error is None else election_pb2.TERM_END_FAILED
            lease.term_error = "" if error is None else describe_error(error)

    def _list_leftover_tasks(self) -> list[asyncio.Task[Any]]:
        return [task for task in self.call.tracker.tasks() if task is not self.call.task]

    def _log_leftover_tasks(self) -> None:
        tasks = [task for task in self._list_leftover_tasks() if not task.cancelling()]
        names = {getattr(task.get_coro(), "__qualname__", "a coroutine"): task.get_name() for task in tasks}
        if names.keys() - self._named_tasks:
            self._named_tasks.update(names)
            log.warning(
                "leader %s steps down, and cancels the tasks that it has left: %s. Start shared tasks outside it",
                self._lease.name,
                ", ".join(f"{coroutine} ({name})" for coroutine, name in sorted(names.items())),
            )

    async def _end_leftovers(self) -> None:
        """Cancel the tasks that the function has left, such as the rest of a failed ``gather``, and wait for them."""
        tracker = self.call.tracker
        if self._key_wait.begin():
            await self._key_wait.finish()
        self._lease.cancel_event.set()
        self._stopped_at = min(self._stopped_at, self._now())
        self._cancelled_at = min(self._cancelled_at, self._now())
        self._log_leftover_tasks()
        if not self._mailbox.post(self._cancel_leftovers):
            self._cancel_leftovers()  # The event loop is closed, but a thread may still be delayed.
        if calls := tracker.calls():
            log.info("leader %s steps down after these calls have finished: %s", self._lease.name, ", ".join(calls))
        deadline = self._now() + TASKS_TIMEOUT_S

        def waits_for_tasks() -> bool:
            return self._now() < deadline and bool(self._list_leftover_tasks())

        # Executor calls cannot be cancelled, and may still act under the lease, so the deadline does not apply to them.
        while waits_for_tasks() or tracker.calls():
            self._check_progress()
            if self._connection.too_late():
                return
            await asyncio.sleep(LEFTOVERS_POLL_S)
        if names := [task.get_name() for task in self._list_leftover_tasks()]:
            log.error("leader %s has left tasks that ignore cancellation: %s", self._lease.name, ", ".join(names))

    def _start(self, function: Handler, handle: object) -> None:
        def begin() -> Any:
            exits.guard_tasks(self._post_exit)
            return function(handle)

        if is_async(function):
            self._post_task(begin)
            return
        # The thread is a daemon, so that a stuck function does not block the exit of the process.
        name = f"tenure-leader-{self._lease.name}"
        self.call.thread = threading.Thread(target=self._run_in_thread, args=(begin,), name=name, daemon=True)
        try:
            self.call.thread.start()
        except RuntimeError as error:  # the process has reached its thread limit
            self._settle(error)

    # ---- in the user's thread or event loop ----------------------------------------------------------------------

    def _post_exit(self, error: RuntimeError) -> None:
        with suppress(errors.ClientClosed):  # the process is exiting
            self._connection.io_thread.post(self._stop_for_exit, error)

    def _cancel_function(self) -> None:
        """Cancel the function, and allow the keys of its cleanup. The mailbox lets no task run between the two."""
        if self.call.task is None or not self.call.task.done():
            self._key_wait.keys.allow_new()
            self.call.cancel()
        self._cancelled_at = min(self._cancelled_at, self._now())

    def _cancel_leftovers(self) -> None:
        self._key_wait.keys.allow_new()
        self.call.cancel()
        self._key_wait.reject_delayed()

    def _may_begin(self) -> bool:
        """Check the lease at the last moment, because the process may have been frozen since the grant."""
        self._lease.restart_heartbeat_timeout()
        with self._start_lock:
            self._has_begun = self._lease.valid and not self._lease.cancel_event.is_set()
            return self._has_begun

    def _run_in_thread(self, begin: Callable[[], Any]) -> None:
        try:
            with self.call.connections.in_own_thread():
                value = self.call.context.run(begin) if self._may_begin() else None
        except BaseException as error:  # noqa: BLE001  becomes the term's outcome
            self._settle(error)
            return
        if inspect.isawaitable(value) and self._may_continue():  # a plain wrapper around a coroutine function
            self._post_task(lambda: value)
        else:
            self._settle(error=None)

    def _may_continue(self) -> bool:
        """Record that the function waits for its start again, now in the event loop."""
        with self._start_lock:
            self._waits_to_start_since = self._now()
            self._has_begun = False
            return self._lease.dismissal is None

    def _post_task(self, begin: Callable[[], Any]) -> None:
        self._is_in_loop = True
        if not self._mailbox.post(self._start_task, begin):
            self._settle(RuntimeError("the event loop of this leader is closed"))

    def _start_task(self, begin: Callable[[], Any]) -> None:
        name = f"tenure-leader-{self._lease.name}"
        task = asyncio.create_task(self._run_in_task(begin), name=name, context=self.call.context)
        forks.keep_from_child(task=task)
        self._mailbox.active_scopes += 1
        self._connection.io_thread.watch_for_stalls()
        task.add_done_callback(self._on_task_done)
        self.call.set_task(task)

    async def _run_in_task(self, begin: Callable[[], Any]) -> SystemExit | None:
        try:
            if self._may_begin():
                await begin()
        except SystemExit as end:  # Return it as the result, because raising it would stop the user's event loop.
            if not self._connection.owner.is_current or exits.is_for_process(end):
                raise  # A child process that the function forked may exit, and so may a signal handler.
            return end
        return None

    def _on_task_done(self, task: asyncio.Task[SystemExit | None]) -> None:
        self._mailbox.active_scopes -= 1
        try:
            # A SystemExit arrives as the result.
            error = task.result() if task.exception() is None else task.exception()
        except asyncio.CancelledError as cancellation:
            error = cancellation
        self._settle(error)

    def _settle(self, error: BaseException | None) -> None:
        if isinstance(error, SystemExit) and exits.is_success(error):
            error = None
        with suppress(errors.ClientClosed):  # the process is exiting
            self._connection.io_thread.post(self._set_outcome, error)
