"""Leader election for `Agent.leader`: wait for a lease, call a function, release the lease, and start again.

A *campaign* is that cycle for one function, and a *term* is one call of it. A *standby* is a replica that waits for the
lease.

Rules:

* The function is stopped before the lease can expire, when the lease is lost, by a kill switch, and at shutdown. The
  lease is released only after the function has ended (terms.py).
* Switches apply as they do to a guard with the lease's name. A standby leaves the queue while any switch applies.
* A function never runs twice at once in a process, even across sessions and clients.
* Only a shutdown ends a campaign. Errors are logged, and followed by a backoff.
* Campaigns run on the I/O thread, so a blocked event loop does not keep a standby in the queue.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from tenure import errors
from tenure._base.names import normalize_name
from tenure._base.serialization import yields
from tenure._runs.handlers import CallerContext, Handler, is_redefinition, takes_one_argument
from tenure._runs.terms import POLL_S, Term
from tenure._session.connection.connection import Connection
from tenure._session.connection.jitter import positive_jitter
from tenure._session.leases.leases import Leases
from tenure._session.leases.state import LeaseState
from tenure.v1 import lease_pb2

__all__ = ["Leader", "Leaders", "check_function", "leader_name"]

log = logging.getLogger("tenure")

BACKOFF_S = 1.0
NAME_BYTES_MAX = 128


@dataclass(eq=False)
class Leader:
    """A decorated function. All clients of its agent share this object."""

    name: str
    function: Handler
    make_handle: Callable[[Handler, LeaseState], object]
    last_term: Term | None = None

    @property
    def is_running(self) -> bool:
        return self.last_term is not None and self.last_term.is_running


def leader_name(name: str) -> str:
    """Return the normalized name. It must be valid for a job too, because a switch could not name it otherwise."""
    # The decorator was used without parentheses, so it got the function.
    if callable(name):
        raise TypeError('a leader needs a name: write @agent.leader("NAME")')
    name = normalize_name(name)
    fits = name.isprintable() and 0 < len(name.encode()) <= NAME_BYTES_MAX and name == name.strip()
    if not fits or "/" in name or name.endswith("*"):
        allowed = f"1 to {NAME_BYTES_MAX} bytes of printable text without '/', outer spaces, or '*' at the end"
        raise errors.InvalidArgument(f"a leader's name must be {allowed}, not {name!r}", facts={"field": "name"})
    return name


def check_function(name: str, function: Handler, existing: Leader | None) -> None:
    if not callable(function) or yields(function):
        raise TypeError(f"leader {name!r} must be a function or coroutine function, not {function!r}")
    if not takes_one_argument(function):
        raise TypeError(f"leader {name!r} must take one argument, the lease: {function!r} does not")
    if existing is not None and not is_redefinition(existing.function, function):
        raise ValueError(f"leader {name!r} has a function already: give each function its own name")


class Leaders:
    """The leaders of one client, which campaign while its worker serves."""

    def __init__(self, connection: Connection, leases: Leases) -> None:
        self._connection = connection
        self._leases = leases
        self._caller: CallerContext | None = None  # exists only while the worker serves
        self._campaigns: dict[asyncio.Task[None], _Campaign] = {}
        self.registered: dict[str, Leader] = {}

    @property
    def leading(self) -> list[str]:
        """The names of the functions that are running. Any thread may read this."""
        return [each.leader.name for each in list(self._campaigns.values()) if each.term is not None]

    def runs_in(self, task: asyncio.Task[Any]) -> bool:
        terms = [each.term for each in list(self._campaigns.values())]
        return any(term is not None and term.call.task is task for term in terms)

    def add(self, leader: Leader) -> None:
        """Register a leader. Any thread may call this."""
        self.registered[leader.name] = leader
        self._connection.io_thread.post(self._start_campaigns)

    def start(self, caller: CallerContext) -> None:
        self._caller = caller
        self._start_campaigns()

    def _start_campaigns(self) -> None:
        """Start a campaign for each leader that has none, if the worker is serving."""
        started = {each.leader for each in self._campaigns.values() if not each.is_stopped}
        for leader in list(self.registered.values()):
            if self._caller is not None and leader not in started:
                campaign = _Campaign(leader, self._connection, self._leases, self._caller)
                task = self._connection.spawn(campaign.run())
                self._campaigns[task] = campaign
                task.add_done_callback(self._campaigns.pop)

    def check_switches(self) -> None:
        for campaign in self._campaigns.values():
            campaign.check_switches()

    def stop(self) -> None:
        self._caller = None
        for campaign in self._campaigns.values():
            campaign.stop()

    async def wait_until_stopped(self, timeout: float) -> None:
        if self._campaigns:
            await asyncio.wait(self._campaigns.keys(), timeout=max(timeout, 0))


class _Campaign:
    def __init__(self, leader: Leader, connection: Connection, leases: Leases, caller: CallerContext) -> None:
        self.leader = leader
        self.term: Term | None = None
        self.is_stopped = False
        self._connection = connection
        self._switches = connection.switches
        self._leases = leases
        self._caller = caller
        self._acquiring: asyncio.Task[LeaseState] | None = None
        self._changed = asyncio.Event()
        self._obstacle = ""  # the last one that was logged

    def stop(self) -> None:
        self.is_stopped = True
        self._changed.set()
        self._leave_queue()
        self._stop_term("the agent is shutting down")

    def check_switches(self) -> None:
        """Leave the queue while any switch applies, and stop a running function only if it may not continue."""
        self._changed.set()
        if self._switches.strongest(self.leader.name) is not None:
            self._leave_queue()
        if self.term is None:
            return
        if rejection := self._switches.forbids_continuing(self.leader.name):
            self._stop_term(rejection.message)

    def _leave_queue(self) -> None:
        if self._acquiring is not None:
            self._acquiring.cancel()

    def _stop_term(self, why: str = "its lease is lost, or is about to expire") -> None:
        if self.term is not None:
            self.term.stop(why)

    async def run(self) -> None:
        while not self.is_stopped:
            if not self._may_queue():
                await self._wait_for_change(POLL_S)
                continue
            lease = await self._acquire()
            if lease is None:
                continue
            await self._lead(lease)
            was_asked_to_stop = lease.dismissal is not None
            if not was_asked_to_stop:
                await self._back_off()  # A function that ends by itself must not restart in a tight loop.

    def _may_queue(self) -> bool:
        if (switch := self._switches.strongest(self.leader.name)) is not None:
            self._log_obstacle(switch.switch_id, f"switched off ({switch.mode}) by {switch.actor}: {switch.reason}")
            return False
        if not self._connection.session.id:
            return False  # Without a session, the current switches are unknown.
        return not self.leader.is_running

    async def _acquire(self) -> LeaseState | None:
        """Wait for the lease. Return None if the campaign has left the queue, or after an error and a backoff."""
        log.info("waiting to lead %s", self.leader.name)
        request = lease_pb2.AcquireLeaseRequest(name=self.leader.name, capacity=1)
        timeout = self._connection.options.timeout
        acquiring = self._connection.spawn(self._leases.acquire(request, math.inf, timeout, self._stop_term))
        self._acquiring = acquiring
        # `_leave_queue` cancels that task. Awaiting it directly would end the campaign too.
        await asyncio.wait({acquiring})
        self._acquiring = None
        try:
            return None if acquiring.cancelled() else acquiring.result()
        except errors.TenureError as error:
            self._log_obstacle(error.reason, error.message)
            await self._back_off()
            return None

    async def _lead(self, lease: LeaseState) -> None:
        """Run one term, unless a shutdown, an earlier term or a switch forbids it by now. Then step down."""
        leader = self.leader
        try:
            if self.is_stopped or leader.is_running or self._switches.forbids_starting(leader.name):
                return
            self._obstacle = ""
            self.term = leader.last_term = Term(lease, self._caller)
            lease.session.hooks.rearm()  # Schedule the check for an unknown switch state.
            log.info("leading %s with fencing token %d", leader.name, lease.token)
            await self.term.run(leader.function, leader.make_handle(leader.function, lease))
            log.info("no longer leading %s", leader.name)
        finally:
            self._step_down(lease)

    def _step_down(self, lease: LeaseState) -> None:
        # An ended term would keep its connection alive, and a forked child could then not use gRPC.
        if not self.leader.is_running:
            self.leader.last_term = None
        # Releasing the lease of a stuck function would let another replica lead beside it at once.
        if self.term is not None and self.term.is_running:
            lease.leave_to_expire()
        else:
            lease.give_up()
        self.term = None

    def _log_obstacle(self, obstacle: str, message: str) -> None:
        if obstacle != self._obstacle and not self.is_stopped:
            self._obstacle = obstacle
            log.warning("cannot lead %s for now: %s", self.leader.name, message)

    async def _back_off(self) -> None:
        """Sleep for the backoff, or until the campaign is stopped."""
        with suppress(TimeoutError):
            async with asyncio.timeout(positive_jitter(BACKOFF_S)):
                while not self.is_stopped:
                    await self._wait_for_change(timeout=None)

    async def _wait_for_change(self, timeout: float | None) -> None:
        self._changed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._changed.wait()
