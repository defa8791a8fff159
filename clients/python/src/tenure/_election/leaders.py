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
* A client can have thousands of campaigns. They are paced (pacing.py), and none polls while it is healthy.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from tenure._base import errors
from tenure._base.names import normalize_name
from tenure._base.runtime.mailbox import Mailbox
from tenure._base.serialization import yields
from tenure._election.pacing import TURNS_MAX, Pace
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
from tenure._session.serving.stall_reports import STALLS_MAX, build_stall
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
# Of a family, only this many campaigns print their state, and repeat each other's warnings.
TALKING_MAX = 10
# A shutdown paces its stops for at most half of its time, and at most this long.
PACED_STOP_MAX_S = 10.0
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
    needs_loop: bool = field(init=False)

    def __post_init__(self) -> None:
        self.set_function(self.function)

    def set_function(self, function: Handler) -> None:
        self.function = function
        self.needs_loop = returns_awaitable(function)

    @property
    def is_active(self) -> bool:
        """True while it has a campaign, or a term that has outlasted one. Any thread may read this."""
        return self.campaigns > 0 or self.last_term is not None

    @property
    def family(self) -> str:
        return "".join(self.name.partition(":")[:2])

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
        self._pace = Pace(connection)
        self._campaigns: dict[asyncio.Task[None], _Campaign] = {}
        self._active: dict[Leader, _Campaign] = {}  # the campaigns that are not stopped
        self._talking: Counter[str] = Counter()  # by family
        self._obstacles: dict[str, str] = {}  # the last one that was logged for each family
        self.registered: dict[str, Leader] = {}

    @property
    def has_functions(self) -> bool:
        return True  # A client whose last leader was removed still serves, because another can be added.

    @property
    def running(self) -> list[str]:
        return [each.leader.name for each in list(self._campaigns.values()) if each.term is not None]

    def needs_switches(self, session: Session) -> bool:
        return any(each.term is not None for each in self._campaigns.values())

    def check_stalls(self) -> list[election_pb2.Stall]:
        mailbox = self._serving.caller.mailbox
        if mailbox is not None and any(each.leader.needs_loop for each in self._campaigns.values()):
            mailbox.stall_detector.ping()
        is_blocked = self._serving.caller.is_blocked_for(self._connection.session.ttl_s)
        if is_blocked != self._pace.is_blocked:
            self._pace.is_blocked = is_blocked
            self.check_switches()
        suspects = [
            each
            for each in self._campaigns.values()
            if is_blocked or ((term := each.leader.last_term) and term.may_stall)
        ]
        return list(islice(filter(None, map(_Campaign.find_stall, suspects)), STALLS_MAX))

    def runs_in(self, task: asyncio.Task[Any]) -> bool:
        terms = [each.term for each in list(self._campaigns.values())]
        return any(term is not None and term.call.task is task for term in terms)

    def add(self, leader: Leader) -> None:
        """Register a leader. Any thread may call this."""
        self.registered[leader.name] = leader
        self._connection.io_thread.post(self._start_campaign, leader)

    def remove(self, leader: Leader) -> None:
        """Unregister a leader, and end its campaign gracefully. Any thread may call this."""
        self.registered.pop(leader.name, None)
        with suppress(errors.ClientClosed):  # the process is exiting
            self._connection.io_thread.post(self._end_campaign, leader)

    def _end_campaign(self, leader: Leader) -> None:
        if campaign := self._active.pop(leader, None):
            campaign.stop(is_shutdown=False)
            if campaign.term is not None:
                campaign.term.stop_gracefully("it was removed", math.inf)

    def start(self) -> None:
        """Start a campaign for each leader that has none, if the client is serving."""
        for leader in list(self.registered.values()):
            self._start_campaign(leader)

    def _start_campaign(self, leader: Leader) -> None:
        is_wanted = leader.name in self.registered and leader not in self._active
        if not is_wanted or not self._serving.is_working or self._serving.stop_pending:
            return
        obstacles = None
        if self._talking[leader.family] < TALKING_MAX:
            self._talking[leader.family] += 1
        else:
            obstacles = self._obstacles
        campaign = _Campaign(leader, self._connection, self._leases, self._serving, self._pace, obstacles)
        task = self._connection.spawn(campaign.run())
        self._campaigns[task] = self._active[leader] = campaign
        leader.campaigns += 1
        task.add_done_callback(self._forget_campaign)

    def _forget_campaign(self, task: asyncio.Task[None]) -> None:
        campaign = self._campaigns.pop(task)
        leader = campaign.leader
        if self._active.get(leader) is campaign:
            del self._active[leader]
        if not campaign.is_quiet:
            self._talking[leader.family] -= 1
            if not self._talking[leader.family]:
                del self._talking[leader.family]
        leader.campaigns -= 1
        self._serving.status.forget(leader)

    def check_switches(self) -> None:
        for campaign in self._campaigns.values():
            campaign.check_obstacles()

    def stop(self) -> None:
        self._active.clear()
        leading = []
        for campaign in self._campaigns.values():
            if campaign.term is not None and not campaign.is_shutting_down:
                leading.append((campaign.term, campaign.mailbox))
            campaign.stop(is_shutdown=True)
        if len(leading) > TURNS_MAX:
            self._connection.spawn(self._stop_in_turns(leading))
            return
        for term, _ in leading:
            term.stop_gracefully(SHUTTING_DOWN, self._serving.finish_timeout, is_shutdown=True)

    async def _stop_in_turns(self, leading: list[tuple[Term, Mailbox | None]]) -> None:
        now = asyncio.get_running_loop().time
        deadline = now() + self._serving.finish_timeout
        with suppress(TimeoutError):
            async with asyncio.timeout(min(self._serving.finish_timeout / 2, PACED_STOP_MAX_S)):
                await self._pace.wait_for_withdrawals()
                while leading:
                    term, mailbox = leading[-1]
                    await self._pace.wait_to_stop(term.lease, mailbox)
                    term.stop_gracefully(SHUTTING_DOWN, deadline - now(), is_shutdown=True)
                    leading.pop()
        for term, _ in leading:
            term.stop_gracefully(SHUTTING_DOWN, deadline - now(), is_shutdown=True)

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
    def __init__(
        self,
        leader: Leader,
        connection: Connection,
        leases: Leases,
        serving: Serving,
        pace: Pace,
        obstacles: dict[str, str] | None,
    ) -> None:
        """``obstacles`` has the latest warning of each family, and is given only to a campaign that must be quiet."""
        self.leader = leader
        self.term: Term | None = None
        self.is_stopped = False
        self.is_shutting_down = False
        self.is_quiet = obstacles is not None
        self._pace = pace
        self._family_obstacles = {} if obstacles is None else obstacles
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

    def stop(self, *, is_shutdown: bool) -> None:
        """Start no further term. The caller stops the current one."""
        self.is_stopped = True
        self.is_shutting_down |= is_shutdown
        self._changed.set()
        self._leave_queue()

    @property
    def mailbox(self) -> Mailbox | None:
        return self._caller.mailbox if self.leader.needs_loop else None

    @property
    def _is_blocked(self) -> bool:
        return self._pace.is_blocked and self.leader.needs_loop

    def find_stall(self) -> election_pb2.Stall | None:
        """Return the sign that this replica cannot lead, if any."""
        term = self.leader.last_term
        if term is not None and (stall := term.find_stall()) is not None and term.is_running:
            return stall
        if not self._is_blocked or self._caller.mailbox is None:
            return None
        loop = self._caller.mailbox.stall_detector
        if loop.blocked_s < tolerated_block_s(self.leader.heartbeat_timeout_s, self._connection.session.ttl_s):
            return None
        cause = election_pb2.STALL_CAUSE_BLOCKED_LOOP
        return build_stall(cause, loop.blocked_s, loop.find_line(), lease=self.leader.name)

    def _on_step_down(self) -> None:
        self._is_transferring = True
        if self.term is not None:  # The other half of the time is for its cleanup.
            self.term.stop_gracefully("its lease is being transferred", self.term.lease.until_transfer_s / 2)

    def check_obstacles(self) -> None:
        """Leave the queue during a switch or a blocked loop, and stop a function only if it may not continue."""
        self._changed.set()
        if self._switches.strongest(self.leader.name) is not None or self._is_blocked:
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
        while True:
            await self._connection.pace()
            if self.is_stopped:
                return
            if not self._may_queue():
                await self._wait_for_change(POLL_S if self.leader.is_running else None)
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
                await self._back_off(max(self._grow_backoff() - lasted_s, BACKOFF_S))
            elif lease.dismissal is None:  # A function that ends by itself must not restart in a tight loop.
                await self._back_off(BACKOFF_S)

    def _grow_backoff(self) -> float:
        self._backoff_s = min(2 * self._backoff_s or BACKOFF_S, BACKOFF_MAX_S)
        return self._backoff_s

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
        self._report("waiting to lead %s")
        self._is_transferring = False
        acquiring = self._acquiring = self._connection.spawn(self._acquire_in_turn())
        # `_leave_queue` cancels that task. Awaiting it directly would end the campaign too.
        await asyncio.wait({acquiring})
        self._acquiring = None
        try:
            return None if acquiring.cancelled() else acquiring.result()
        except errors.TenureError as error:
            self._log_obstacle(error.reason, error.message)
            await self._back_off(self._grow_backoff() if isinstance(error, errors.LimitReached) else BACKOFF_S)
            return None

    async def _acquire_in_turn(self) -> LeaseState:
        request = lease_pb2.AcquireLeaseRequest(name=self.leader.name, capacity=1)
        timeout = self._connection.options.timeout
        candidacy = Candidacy(self.leader.election, self._on_step_down)
        lease = await self._leases.acquire(request, math.inf, timeout, self._stop_term, candidacy)
        try:
            await self._pace.wait_for_turn(self.mailbox)
        except asyncio.CancelledError:
            if self.is_shutting_down:
                lease.term_end = election_pb2.TERM_END_SHUTDOWN
            lease.give_up()
            raise
        return lease

    async def _lead(self, lease: LeaseState) -> float:
        """Run one term, unless something forbids it by now. Then step down, and return the term's length in seconds."""
        leader = self.leader
        try:
            if self.is_shutting_down:
                lease.term_end = election_pb2.TERM_END_SHUTDOWN
            if self.is_stopped:
                return 0.0
            if self._is_transferring or leader.is_running or self._switches.forbids_starting(leader.name):
                return 0.0
            self._obstacle = ""
            self._family_obstacles.pop(leader.family, None)
            self.term = leader.last_term = Term(lease, self._caller, leader.heartbeat_timeout_s, self._named_tasks)
            lease.session.hooks.rearm()  # Schedule the check for an unknown switch state.
            self._report("leading %s with fencing token %d", lease.token)
            await self.term.run(leader.function, leader.make_handle(leader.function, lease))
            self._report("no longer leading %s")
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

    def _report(self, message: str, *arguments: object) -> None:
        if self.is_quiet:
            log.info(message, self.leader.name, *arguments)
        else:
            self._status.report(self.leader, message, self.leader.name, *arguments)

    def _log_obstacle(self, obstacle: str, message: str) -> None:
        if obstacle != self._obstacle and not self.is_stopped:
            is_repeat = self._family_obstacles.get(self.leader.family) == obstacle
            self._obstacle = self._family_obstacles[self.leader.family] = obstacle
            level = logging.INFO if is_repeat else logging.WARNING
            log.log(level, "cannot lead %s for now: %s", self.leader.name, message)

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
