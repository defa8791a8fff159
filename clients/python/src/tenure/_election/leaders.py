"""Leader election for `Agent.leader`: wait for a lease, call a function, release the lease, and start again.

A *campaign* is that cycle for one function, and a *term* is one call of it. A *standby* is a replica that waits for the
lease.

Rules:

* The function is stopped before the lease can expire, when the lease is lost, by a kill switch, for a transfer, after a
  missed heartbeat, at its removal, and at shutdown. If it is stopped before its start, or cannot start, it never does.
* A transfer, a removal and a shutdown are graceful: open idempotency keys may finish first (key_waits.py).
* The lease is released only after the function has ended (terms.py). The one exception is a function that still runs a
  TTL after its missed heartbeat, while a standby waits. Heartbeats are not needed during a shutdown.
* Switches apply as they do to a guard with the lease's name. A standby leaves the queue while any switch applies.
* A function never runs twice at once in a process, even across sessions and clients.
* Only a shutdown or a removal ends a campaign. Errors are logged, and followed by a backoff.
* Campaigns run on the I/O thread, and leave the queue while the function's event loop has been blocked for a TTL.
  That is a stall only once it has also lasted for the function's heartbeat timeout, if it has one.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from tenure._base import errors
from tenure._base.names import normalize_name
from tenure._base.serialization import yields
from tenure._election.terms import POLL_S, Term, tolerated_block_s
from tenure._session.connection.connection import Connection
from tenure._session.connection.jitter import positive_jitter
from tenure._session.connection.session import Session
from tenure._session.leases.candidacy import Candidacy
from tenure._session.leases.leases import Leases
from tenure._session.leases.state import LeaseState
from tenure._session.serving.handler_calls import (
    Handler,
    is_redefinition,
    returns_awaitable,
    takes_one_argument,
)
from tenure._session.serving.parts import Part
from tenure._session.serving.serving import Serving
from tenure._session.serving.stall_reports import build_stall
from tenure.v1 import election_pb2, lease_pb2

log = logging.getLogger("tenure")

BACKOFF_S = 1.0
BACKOFF_MAX_S = 30.0
# A failure after a term of this length restarts the backoff.
STEADY_TERM_S = 60.0
FAILED_ENDS = (election_pb2.TERM_END_FAILED, election_pb2.TERM_END_STALLED, election_pb2.TERM_END_NOT_STARTED)
# The log warns once if the function returns this quickly, this many times in a row.
QUICK_RETURN_S = 1.0
QUICK_RETURNS_MAX = 3
NAME_BYTES_MAX = 128
SHUTTING_DOWN = "the agent is shutting down"


@dataclass(eq=False)
class Leader:
    """A decorated function. All clients of its agent share this object."""

    name: str
    function: Handler
    make_handle: Callable[[Handler, LeaseState], object]
    heartbeat_timeout_s: float = math.inf
    election: election_pb2.ElectionSpec = field(default_factory=election_pb2.ElectionSpec)
    last_term: Term | None = None
    campaigns: int = 0

    @property
    def is_active(self) -> bool:
        """True while it has a campaign, or a term that has outlasted one. Any thread may read this."""
        return self.campaigns > 0 or self.last_term is not None

    @property
    def needs_loop(self) -> bool:
        return returns_awaitable(self.function)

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


class Leaders(Part):
    """The leaders of one client, which campaign while it serves."""

    must_end_before_close = True

    def __init__(self, connection: Connection, leases: Leases, serving: Serving) -> None:
        self._connection = connection
        self._leases = leases
        self._serving = serving
        self._campaigns: dict[asyncio.Task[None], _Campaign] = {}
        self.registered: dict[str, Leader] = {}

    @property
    def has_functions(self) -> bool:
        return True  # A client whose last leader was removed still serves, because another can be added.

    @property
    def running(self) -> list[str]:
        return [each.leader.name for each in list(self._campaigns.values()) if each.term is not None]

    def needs_switches(self, session: Session) -> bool:
        return bool(self.running)

    def check_stalls(self) -> list[election_pb2.Stall]:
        mailbox = self._serving.caller.mailbox
        if mailbox is not None and any(each.leader.needs_loop for each in self._campaigns.values()):
            mailbox.stall_detector.ping()
        return [stall for each in self._campaigns.values() if (stall := each.check_stall()) is not None]

    def runs_in(self, task: asyncio.Task[Any]) -> bool:
        terms = [each.term for each in list(self._campaigns.values())]
        return any(term is not None and term.call.task is task for term in terms)

    def add(self, leader: Leader) -> None:
        """Register a leader. Any thread may call this."""
        self.registered[leader.name] = leader
        self._connection.io_thread.post(self.start)

    def remove(self, leader: Leader) -> None:
        """Unregister a leader, and end its campaign gracefully. Any thread may call this."""
        self.registered.pop(leader.name, None)
        with suppress(errors.ClientClosed):  # the process is exiting
            self._connection.io_thread.post(self._end_campaigns, leader)

    def _end_campaigns(self, leader: Leader) -> None:
        for campaign in self._campaigns.values():
            if campaign.leader is leader:
                campaign.stop("it was removed", math.inf, is_shutdown=False)

    def start(self) -> None:
        """Start a campaign for each leader that has none, if the client is serving."""
        started = {each.leader for each in self._campaigns.values() if not each.is_stopped}
        for leader in list(self.registered.values()):
            if self._serving.is_working and not self._serving.stop_pending and leader not in started:
                campaign = _Campaign(leader, self._connection, self._leases, self._serving)
                task = self._connection.spawn(campaign.run())
                self._campaigns[task] = campaign
                leader.campaigns += 1
                task.add_done_callback(self._forget_campaign)

    def _forget_campaign(self, task: asyncio.Task[None]) -> None:
        leader = self._campaigns.pop(task).leader
        leader.campaigns -= 1
        self._serving.status.forget(leader)

    def check_switches(self) -> None:
        for campaign in self._campaigns.values():
            campaign.check_switches()

    def stop(self) -> None:
        for campaign in self._campaigns.values():
            campaign.stop(SHUTTING_DOWN, self._serving.finish_timeout, is_shutdown=True)

    def cancel(self, cause: str) -> None:
        for campaign in self._campaigns.values():
            if campaign.term is not None:
                campaign.term.stop(SHUTTING_DOWN, election_pb2.TERM_END_SHUTDOWN)

    async def drain(self, deadline: float) -> None:
        await self.wait_until_stopped(deadline - asyncio.get_running_loop().time())

    async def wait_until_stopped(self, timeout: float) -> None:
        if self._campaigns:
            await asyncio.wait(self._campaigns.keys(), timeout=max(timeout, 0))


def _end_for(*, is_outage: bool) -> election_pb2.TermEnd.ValueType:
    return election_pb2.TERM_END_SESSION_EXPIRED if is_outage else election_pb2.TERM_END_UNSPECIFIED


class _Campaign:
    def __init__(self, leader: Leader, connection: Connection, leases: Leases, serving: Serving) -> None:
        self.leader = leader
        self.term: Term | None = None
        self.is_stopped = False
        self._connection = connection
        self._switches = connection.switches
        self._leases = leases
        self._caller = serving.caller
        self._status = serving.status
        self._acquiring: asyncio.Task[LeaseState] | None = None
        self._changed = asyncio.Event()
        self._obstacle = ""  # the last one that was logged
        self._backoff_s = 0.0  # the time from the start of the latest term to the next try, if it has failed
        self._quick_returns = 0
        self._named_tasks: set[str] = set()
        self._is_transferring = False
        self._is_shutting_down = False

    def stop(self, why: str, within_s: float, *, is_shutdown: bool) -> None:
        self.is_stopped = True
        self._is_shutting_down |= is_shutdown
        self._changed.set()
        self._leave_queue()
        if self.term is not None:
            self.term.stop_gracefully(why, within_s, is_shutdown=is_shutdown)

    @property
    def _is_blocked(self) -> bool:
        return self._caller.is_blocked_for(self._connection.session.ttl_s) and self.leader.needs_loop

    def check_stall(self) -> election_pb2.Stall | None:
        """Return the sign that this replica cannot lead, if any. A standby with a blocked loop leaves the queue."""
        term = self.leader.last_term
        if term is not None and (stall := term.find_stall()) is not None and term.is_running:
            return stall
        if not self._is_blocked or self._caller.mailbox is None:
            return None
        self._leave_queue()
        loop = self._caller.mailbox.stall_detector
        if loop.blocked_s < tolerated_block_s(self.leader.heartbeat_timeout_s, self._connection.session.ttl_s):
            return None
        cause = election_pb2.STALL_CAUSE_BLOCKED_LOOP
        return build_stall(cause, loop.blocked_s, loop.find_line(), lease=self.leader.name)

    def _on_step_down(self) -> None:
        self._is_transferring = True
        if self.term is not None:  # The other half of the time is for its cleanup.
            self.term.stop_gracefully("its lease is being transferred", self.term.lease.until_transfer_s / 2)

    def check_switches(self) -> None:
        """Leave the queue while any switch applies, and stop a running function only if it may not continue."""
        self._changed.set()
        if self._switches.strongest(self.leader.name) is not None:
            self._leave_queue()
        if self.term is None:
            return
        if rejection := self._switches.forbids_continuing(self.leader.name):
            # The switch state becomes unknown when the session cannot be renewed.
            self.term.stop(rejection.message, _end_for(is_outage=isinstance(rejection, errors.SwitchStateUnknown)))

    def _leave_queue(self) -> None:
        if self._acquiring is not None:
            self._acquiring.cancel()

    def _stop_term(self) -> None:
        if self.term is not None:
            self.term.stop("its lease is lost, or is about to expire", _end_for(is_outage=self.term.lease.was_expiring))

    async def run(self) -> None:
        while not self.is_stopped:
            if not self._may_queue():
                await self._wait_for_change(POLL_S)
                continue
            lease = await self._acquire()
            if lease is None:
                continue
            lasted_s = await self._lead(lease)
            self._count_quick_return(lease.term_end == election_pb2.TERM_END_RETURNED and lasted_s < QUICK_RETURN_S)
            has_failed = lease.term_end in FAILED_ENDS
            if not has_failed or lasted_s >= STEADY_TERM_S:
                self._backoff_s = 0.0
            if has_failed:
                self._backoff_s = min(2 * self._backoff_s or BACKOFF_S, BACKOFF_MAX_S)
                await self._back_off(max(self._backoff_s - lasted_s, BACKOFF_S))
            elif lease.dismissal is None:  # A function that ends by itself must not restart in a tight loop.
                await self._back_off(BACKOFF_S)

    def _count_quick_return(self, is_quick: bool) -> None:
        if self._quick_returns == QUICK_RETURNS_MAX:
            return
        self._quick_returns = self._quick_returns + 1 if is_quick else 0
        if self._quick_returns == QUICK_RETURNS_MAX:
            log.warning(
                "leader %s keeps returning at once, and each return passes the lease on. A thread or scheduler that it "
                "starts continues without the lease, and may now run on every replica. The function must last as long "
                "as its work, and stop that work before it returns",
                self.leader.name,
            )

    def _may_queue(self) -> bool:
        if (switch := self._switches.strongest(self.leader.name)) is not None:
            self._log_obstacle(switch.switch_id, f"switched off ({switch.mode}) by {switch.actor}: {switch.reason}")
            self._status.forget(self.leader)
            return False
        if not self._connection.session.id:
            return False  # Without a session, the current switches are unknown.
        return not self.leader.is_running and not self._is_blocked

    async def _acquire(self) -> LeaseState | None:
        """Wait for the lease. Return None if the campaign has left the queue, or after an error and a backoff."""
        self._status.report(self.leader, "waiting to lead %s", self.leader.name)
        request = lease_pb2.AcquireLeaseRequest(name=self.leader.name, capacity=1)
        timeout = self._connection.options.timeout
        self._is_transferring = False
        candidacy = Candidacy(self.leader.election, self._on_step_down)
        acquiring = self._connection.spawn(self._leases.acquire(request, math.inf, timeout, self._stop_term, candidacy))
        self._acquiring = acquiring
        # `_leave_queue` cancels that task. Awaiting it directly would end the campaign too.
        await asyncio.wait({acquiring})
        self._acquiring = None
        try:
            return None if acquiring.cancelled() else acquiring.result()
        except errors.TenureError as error:
            self._log_obstacle(error.reason, error.message)
            await self._back_off(BACKOFF_S)
            return None

    async def _lead(self, lease: LeaseState) -> float:
        """Run one term, unless something forbids it by now. Then step down, and return the term's length in seconds."""
        leader = self.leader
        try:
            if self._is_shutting_down:
                lease.term_end = election_pb2.TERM_END_SHUTDOWN
            if self.is_stopped:
                return 0.0
            if self._is_transferring or leader.is_running or self._switches.forbids_starting(leader.name):
                return 0.0
            self._obstacle = ""
            self.term = leader.last_term = Term(lease, self._caller, leader.heartbeat_timeout_s, self._named_tasks)
            lease.session.hooks.rearm()  # Schedule the check for an unknown switch state.
            self._status.report(leader, "leading %s with fencing token %d", leader.name, lease.token)
            await self.term.run(leader.function, leader.make_handle(leader.function, lease))
            self._status.report(leader, "no longer leading %s", leader.name)
            return self.term.age_s
        finally:
            self._step_down(lease)

    def _step_down(self, lease: LeaseState) -> None:
        # An ended term would keep its connection alive, and a forked child could then not use gRPC.
        if not self.leader.is_running:
            self.leader.last_term = None
        # Releasing the lease of a stuck function would let another replica lead beside it at once.
        if self.term is not None and self.term.is_running and not self.term.has_passed_on:
            lease.leave_to_expire()
        else:
            lease.give_up()
        self.term = None

    def _log_obstacle(self, obstacle: str, message: str) -> None:
        if obstacle != self._obstacle and not self.is_stopped:
            self._obstacle = obstacle
            log.warning("cannot lead %s for now: %s", self.leader.name, message)

    async def _back_off(self, seconds: float) -> None:
        """Sleep for the backoff, or until the campaign is stopped."""
        with suppress(TimeoutError):
            async with asyncio.timeout(min(positive_jitter(seconds), BACKOFF_MAX_S)):
                while not self.is_stopped:
                    await self._wait_for_change(timeout=None)

    async def _wait_for_change(self, timeout: float | None) -> None:
        self._changed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._changed.wait()
