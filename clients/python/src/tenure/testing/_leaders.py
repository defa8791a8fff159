"""Runs one term of a leader through the real campaign, on the fake cluster.

The function runs in a daemon thread, so that it cannot hang the test. Before each sleep it waits for the test's thread,
which checks the condition and then either takes the lease away or lets the function skip that sleep.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import math
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from typing import Any

from tenure._api.client import Client, connect, state_of
from tenure._api.sync import SyncLease
from tenure._base import durations, errors
from tenure._base.durations import Seconds
from tenure._base.runtime import loop
from tenure._base.runtime.django_connections import share_transactions
from tenure._election.declarations import Declaration, declaration_of
from tenure._election.leaders import Leader, check_function
from tenure._election.terms import Term
from tenure._jobs.handler_specs import specs_of
from tenure._session.leases.checkpoints import encode_state
from tenure._session.leases.lease import Lease
from tenure._session.leases.state import LeaseState
from tenure._session.serving.handler_calls import CallerContext, Handler, returns_awaitable
from tenure.testing._leader_loop import LeaderLoop
from tenure.testing.cluster import Cluster, present
from tenure.testing.cluster import cluster as new_cluster
from tenure.v1 import election_pb2

POLL_S = 0.01
START_TIMEOUT_S = 10.0
# The real length of a skipped sleep. It limits the output of a loop whose condition never holds.
SKIPPED_SLEEP_S = 0.001

# Each call may have a cluster of its own, but the test's fenced store outlives them.
_last_token = 0


def run_leader(
    function: Callable[[Any], Any],
    *,
    until: Callable[[], object] | None = None,
    timeout: Seconds = 5.0,
    checkpoints: list[Any] | None = None,
) -> int:
    """Run a leader's function for one term, and return that term's fencing token. Each call gets a higher one.

    ::

        token = tenure.testing.run_leader(poll, until=lambda: len(writes) >= 3)

    Once ``until()`` is true, another replica takes the lease. This call returns when the function has stopped, and
    raises the function's exception, if any. Do not await it, even for an async function. It needs no sidecar.

    ``asyncio.sleep`` and ``lease.wait_cancelled`` take no time, but count against the leader's ``heartbeat_timeout``.
    The function can trigger any job, but this call runs no handler.

    Args:
        function: The function, usually one with ``@agent.leader``.
        until: The condition that ends the term. Without one, the function must end by itself.
        timeout: The real seconds that the function has to meet the condition, and then again to stop.
        checkpoints: The election's checkpoints. The term starts from the last item, and appends the bytes of each
            `Lease.checkpoint`. Pass the same list again to test a successor.

    Raises:
        AssertionError: The function does not meet the condition, misses a heartbeat, or does not stop.
    """
    __tracebackhide__ = True  # pytest then shows the caller's line
    if declaration_of(function) is None and specs_of(function):
        raise TypeError("this function is a job's handler, not a leader: test it with tenure.testing.run")
    declared = declaration_of(function) or Declaration("test", "default", math.inf)
    check_function(declared.name, function, None)
    if until is not None and (not callable(until) or returns_awaitable(until)):
        raise TypeError(f"until must be a plain function, as in until=lambda: len(writes) >= 3, not {until!r}")
    timeout_s = durations.seconds(timeout, "timeout", zero=False)
    if not isinstance(checkpoints, list | None):
        raise TypeError(f"checkpoints must be a list of states, as in checkpoints=[42], not {checkpoints!r}")
    if checkpoints:
        encode_state(checkpoints[-1])  # Raise here, and not in the fake sidecar.

    async def open_client() -> Client:
        return await connect(agent="test", tenant=declared.tenant)

    with ExitStack() as stack:
        cluster = present() or stack.enter_context(new_cluster())
        if checkpoints is not None:
            cluster.sidecar.elections[declared.name] = checkpoints
        stack.enter_context(share_transactions())
        client = loop.current().run(open_client)
        cluster.sidecar.manual_sessions.add(client.session_id)
        stack.callback(cluster.sidecar.manual_sessions.discard, client.session_id)
        case = _LeaderCase(function, declared, cluster, client)
        stack.callback(case.close)
        return case.run(until, timeout_s)


class _SkippingLease(SyncLease):
    def __init__(self, lease: Lease, term: Term, may_skip: Callable[[float], bool]) -> None:
        super().__init__(lease)
        self._may_skip = may_skip
        self._term = term

    def wait_cancelled(self, seconds: Seconds | None) -> bool:
        length_s = durations.seconds(seconds, "seconds")
        # The sleeps of several threads overlap, so skipping them all would count their time more than once.
        is_skippable = length_s < durations.LONGEST and threading.current_thread() is self._term.call.thread
        return super().wait_cancelled(0 if is_skippable and self._may_skip(length_s) else seconds)


class _LeaderCase:
    """One call of `run_leader`."""

    def __init__(self, function: Handler, declared: Declaration, cluster: Cluster, client: Client) -> None:
        self._leader = Leader(declared.name, function, self._begin_term, declared.heartbeat_timeout_s)
        self._cluster = cluster
        self._state = state_of(client)
        self._io_thread = self._state.connection.io_thread
        self._granted: Future[tuple[Term, LeaseState]] = Future()
        # Each sleep waits here for the test's thread, which answers whether it may be skipped.
        self._sleeps: queue.SimpleQueue[Future[bool]] = queue.SimpleQueue()
        self._has_taken_lease = False
        self._loop = LeaderLoop(self._may_skip)
        self._thread = threading.Thread(
            target=contextvars.copy_context().run, args=(self._run_loop,), name="tenure-test-leader", daemon=True
        )

    # ---- in the test's thread ------------------------------------------------------------------------------------

    def run(self, until: Callable[[], object] | None, timeout_s: float) -> int:
        __tracebackhide__ = True
        self._thread.start()
        try:
            term, lease = self._granted.result(START_TIMEOUT_S)
        except TimeoutError:
            remedy = "Undo cluster.take_lease with free_lease, and cluster.kill with clear"
            raise AssertionError(f"leader {self._leader.name!r} did not get its lease. {remedy}") from None

        is_met = self._drive(lambda: term.has_begun and _holds(until), timeout_s, then=self._take_lease)
        has_timed_out = not is_met and self._has_taken_lease
        self._drive(lambda: False, timeout_s, then=lambda: None)

        outcome = term.call.outcome
        error = outcome.exception() if outcome.done() and not outcome.cancelled() else None
        if error is not None and not (isinstance(error, errors.LeaseLost) and error.token == lease.token):
            raise error
        if lease.term_end == election_pb2.TERM_END_STALLED:
            problem = f"has stalled: {lease.term_error}. Call lease.heartbeat() more often, or raise heartbeat_timeout"
        elif self._thread.is_alive():
            problem = (
                f"has not stopped {timeout_s:g} s after the end of its term, in "
                f"{term.call.find_line() or 'one of its tasks'}. A coroutine must let CancelledError pass, and a plain "
                "function must return when lease.wait_cancelled(seconds) is true"
            )
        elif has_timed_out and until is None:
            problem = f"was still leading after {timeout_s:g} s. Pass until=lambda: ... to end its term"
        elif has_timed_out:
            problem = f"did not make until() true within {timeout_s:g} s. Check the condition, or raise timeout"
        elif until is not None and not is_met:
            problem = "ended before until() was true. The function must last as long as its work"
        else:
            return lease.token
        raise AssertionError(f"leader {lease.name!r} {problem}")

    def _drive(self, condition: Callable[[], bool], timeout_s: float, then: Callable[[], None]) -> bool:
        """Skip sleeps until the condition holds, the term is over or the time is up. Return the condition's value.

        ``then`` is called before a sleeping function continues.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            sleep: Future[bool] = Future()
            with suppress(queue.Empty):
                sleep = self._sleeps.get(timeout=POLL_S)
            is_over = not self._thread.is_alive() or time.monotonic() >= deadline
            continues = False
            try:
                is_met = condition()
                if is_met or is_over:
                    then()
                    return is_met
                continues = True
            finally:
                sleep.set_result(continues)

    def _take_lease(self) -> None:
        if self._thread.is_alive():
            self._cluster.take_lease(self._leader.name)
            self._has_taken_lease = True

    def close(self) -> None:
        """Close the client. A function that still runs is frozen at its next wait, so it cannot disturb other tests."""
        serving = self._state.serving
        if self._thread.is_alive() and not self._has_taken_lease:  # for example, because the condition has raised
            self._io_thread.post(serving.stop)
            self._drive(lambda: False, START_TIMEOUT_S, then=lambda: None)
        self._loop.freeze()
        self._state.connection.limit_work(0)
        self._io_thread.run(self._state.close)
        if serving.caller.mailbox is not None:
            serving.caller.mailbox.active_scopes = 0  # A frozen loop must not be reported as blocked.
        if self._has_taken_lease and self._leader.name in self._cluster.leases:
            self._cluster.free_lease(self._leader.name)

    # ---- in the function's thread --------------------------------------------------------------------------------

    def _run_loop(self) -> None:
        async def serve() -> None:
            self._state.serving.caller = CallerContext(self._io_thread.mailbox())
            self._state.leaders.add(self._leader)
            await self._io_thread.run_async(self._campaign)

        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(serve())

    def _may_skip(self, seconds: float) -> bool:
        if not self._granted.done():
            return False
        term, lease = self._granted.result()
        # The tasks that an ended function has left are about to be cancelled, and must not race ahead until then.
        has_ended = term.call.task is not None and term.call.task.done()
        if has_ended or term.call.outcome.done() or term.call.tracker.calls():
            return False
        answer: Future[bool] = Future()
        self._sleeps.put(answer)
        if not answer.result():
            return False
        time.sleep(SKIPPED_SLEEP_S)
        if lease.cancel_event.is_set():
            return True
        lease.heartbeat_at -= seconds
        if lease.since_heartbeat_s < self._leader.heartbeat_timeout_s:
            return True
        lease.cancel_event.wait(START_TIMEOUT_S)  # The term notices the missed heartbeat at its next check.
        return False

    # ---- on the I/O thread ---------------------------------------------------------------------------------------

    async def _campaign(self) -> None:
        sidecar = self._cluster.sidecar
        sidecar.last_token = max(sidecar.last_token, _last_token)
        await self._state.serving.work(slots=1, finish_timeout=durations.LONGEST)

    def _begin_term(self, function: Handler, lease: LeaseState) -> Lease | SyncLease:
        """Make this term the campaign's last, and return the function's argument."""
        global _last_token
        _last_token = lease.token
        term = self._leader.last_term
        assert term is not None
        term.call.outcome.add_done_callback(lambda _: self._state.serving.stop())
        self._granted.set_result((term, lease))
        return Lease(lease) if returns_awaitable(function) else _SkippingLease(Lease(lease), term, self._may_skip)


def _holds(until: Callable[[], object] | None) -> bool:
    value = until is not None and until()
    if inspect.iscoroutine(value):
        value.close()
        raise TypeError("until returned a coroutine, which is always true: check a list or a mock instead")
    return bool(value)
