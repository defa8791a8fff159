"""One term of a leader: the call of its function under one grant of the lease. leaders.py has the rules."""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from tenure import errors
from tenure._base.raised import as_exc_info
from tenure._base.runtime import forks
from tenure._runs.handlers import SUCCESS, CallerContext, Handler, HandlerCall, is_async
from tenure._session.connection import causes
from tenure._session.leases.state import LeaseState

__all__ = ["Term"]

log = logging.getLogger("tenure")

POLL_S = 0.25
LEFTOVERS_POLL_S = 0.05
# Seconds after which the log reports a function that was asked to stop.
STUCK_AFTER_S = 5.0
# The wait for cancelled leftover tasks is limited, because a library's permanent task may ignore its cancellation.
TASKS_TIMEOUT_S = 10.0


class Term:
    """Calls a leader's function, stops it, and waits for its end. The public methods run on the I/O thread."""

    def __init__(self, lease: LeaseState, caller: CallerContext) -> None:
        assert caller.mailbox is not None
        self._lease = lease
        self._connection = lease.connection
        self._mailbox = caller.mailbox
        self._report_stuck_at = math.inf
        self.call = HandlerCall(asyncio.get_running_loop().create_future(), caller)

    @property
    def is_running(self) -> bool:
        """True until the function and its executor calls have ended."""
        self.call.check_loop_closed()
        return not self.call.outcome.done() or bool(self.call.tracker.calls())

    def stop(self, why: str) -> None:
        """Ask the function to stop. Only the first call has an effect, so that its cleanup is not cancelled."""
        lease = self._lease
        was_asked_before = lease.dismissal is not None
        if was_asked_before or self.call.outcome.done():
            return
        log.info("leader %s must stop: %s", lease.name, why)
        lease.dismissal = errors.LeaseLost(lease.name, lease.token, causes.INTERRUPTED)
        lease.cancel_event.set()
        self._report_stuck_at = time.monotonic() + STUCK_AFTER_S
        self.call.cancel()

    async def run(self, function: Handler, handle: object) -> None:
        """Call the function. Return when its work has ended, or when a closing client can wait no longer."""
        self._start(function, handle)
        outcome = self.call.outcome
        while not outcome.done():
            self._log_once_if_stuck()
            if self._connection.too_late():
                break
            await asyncio.wait({outcome}, timeout=POLL_S)
            # A task in a closed event loop would never report its end.
            self.call.check_loop_closed()
            if not self._lease.valid:  # No loss is reported if the function itself releases or transfers the lease.
                self.stop("it no longer holds the lease")
        if outcome.done():
            self._log_failure()
            await self._end_leftovers()
        if self.is_running:
            log.error(
                "leader %s is still running at close, and loses its lease when the session expires", self._lease.name
            )

    def _log_once_if_stuck(self) -> None:
        if time.monotonic() >= self._report_stuck_at:
            self._report_stuck_at = math.inf
            log.error(
                "leader %s has not stopped, so its lease is not released. A coroutine must let CancelledError pass, "
                "and a plain function must return when lease.wait_cancelled(seconds) is true",
                self._lease.name,
            )

    def _log_failure(self) -> None:
        lease = self._lease
        error = None if self.call.outcome.cancelled() else self.call.outcome.exception()
        # Raising the loss of its own lease is a normal way for the function to stop.
        is_own_loss = isinstance(error, errors.LeaseLost) and error.token == lease.token
        if error is not None and not is_own_loss:
            log.error("leader %s failed, and steps down", lease.name, exc_info=as_exc_info(error))

    async def _end_leftovers(self) -> None:
        """Cancel the tasks that the function has left, such as the rest of a failed ``gather``, and wait for them."""
        tracker = self.call.tracker
        self._lease.cancel_event.set()
        self.call.cancel()
        if calls := tracker.calls():
            log.info("leader %s steps down after these calls have finished: %s", self._lease.name, ", ".join(calls))
        deadline = time.monotonic() + TASKS_TIMEOUT_S

        def waits_for_tasks() -> bool:
            return time.monotonic() < deadline and bool(tracker.tasks())

        # Executor calls cannot be cancelled, and may still act under the lease, so the deadline does not apply to them.
        while waits_for_tasks() or tracker.calls():
            self._log_once_if_stuck()
            if self._connection.too_late():
                return
            await asyncio.sleep(LEFTOVERS_POLL_S)
        if names := [task.get_name() for task in tracker.tasks()]:
            log.error("leader %s has left tasks that ignore cancellation: %s", self._lease.name, ", ".join(names))

    def _start(self, function: Handler, handle: object) -> None:
        def begin() -> Any:
            return function(handle)

        if is_async(function):
            self._post_task(begin)
            return
        # The thread is a daemon, so that a stuck function does not block the exit of the process.
        name = f"tenure-leader-{self._lease.name}"
        try:
            threading.Thread(target=self._run_in_thread, args=(begin,), name=name, daemon=True).start()
        except RuntimeError as error:  # the process has reached its thread limit
            self._settle(error)

    # ---- in the user's thread or event loop ----------------------------------------------------------------------

    def _may_begin(self) -> bool:
        """Check the lease at the last moment, because the process may have been frozen since the grant."""
        return self._lease.valid and not self._lease.cancel_event.is_set()

    def _run_in_thread(self, begin: Callable[[], Any]) -> None:
        try:
            value = self.call.context.run(begin) if self._may_begin() else None
        except BaseException as error:  # noqa: BLE001  becomes the term's outcome
            self._settle(error)
            return
        if inspect.isawaitable(value):  # a plain wrapper around a coroutine function
            self._post_task(lambda: value)
        else:
            self._settle(error=None)

    def _post_task(self, begin: Callable[[], Any]) -> None:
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
            if not self._connection.owner.is_current:
                raise  # This is a child process that the function forked, so let it exit.
            return end
        return None

    def _on_task_done(self, task: asyncio.Task[SystemExit | None]) -> None:
        self._mailbox.active_scopes -= 1
        if task.cancelled():
            self._settle(error=None)
        elif task.exception() is not None:
            self._settle(task.exception())
        else:
            self._settle(task.result())  # A SystemExit arrives as the result.

    def _settle(self, error: BaseException | None) -> None:
        if isinstance(error, SystemExit) and error.code in SUCCESS:
            error = None
        with suppress(errors.ClientClosed):  # the process is exiting
            self._connection.io_thread.post(self.call.settle, None, error)
