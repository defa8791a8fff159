"""The queues in which callers wait to take requests and model tokens from a shared limit.

Rules
  * A request counts against the limit only once it is granted. So while the request waits, a hold on the limit can
    still block it, and a request with a higher priority can still overtake it.
  * Each tenant has one queue per limit, ordered by priority and then by arrival. A request made by a run has the
    priority of the run's job.
  * At a fleet limit, the tenant that has taken the least in the last minute goes next. Smaller requests do not overtake
    the next request. A tenant that is blocked by its own limit does not delay other tenants.
  * A request is rejected immediately if it could not be granted in time even with an empty queue.
  * A retry of a queued request keeps its position, and a retry of a granted request takes nothing more. If the wait
    ended without a grant, the request runs again, and its result then is the one that every try gets.
"""

from __future__ import annotations

from collections import Counter
from itertools import count

import msgspec

from sidecar.core.coordination.requests import Requests
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.limits.commands import LeaveLimit, TakeFromLimit
from sidecar.core.jobs.limits.shared_limits import STEP_MS, SharedLimits
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.commands import RequestKey
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key, Sorted
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, LimitQueued, Reason, Rejected, reject
from sidecar.core.kernel.snapshot import Saved, Table

WAITING_MAX = 10_000  # per tenant
GRANTED = "granted"
QueueEntry = tuple[int, int, Key]  # sort key in a queue: negated priority, arrival, (tenant, request id)


class LimitWaiter(msgspec.Struct, frozen=True, array_like=True, gc=False):
    wants: TakeFromLimit
    priority: int
    until_ms: int


TAKERS = Table(27, list[LimitWaiter], since=Feature.SHARED_LIMITS)
WAKES = Table(28, list[tuple[str, int]], since=Feature.SHARED_LIMITS)


def waiter_of(tenant: str, request: str) -> str:
    """Return the name that identifies a queued request in events."""
    return f"{tenant}/{request}"


class LimitQueues(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._limits = context.part(SharedLimits)
        self._requests = context.part(Requests)
        self._runs = context.part(Runs)
        self._jobs = context.part(Jobs)
        self._table: dict[Key, LimitWaiter] = {}  # in order of arrival
        # For each limit name, the cluster time at which to check again whether a queued request can be granted.
        self._wakes_ms: dict[str, int] = {}
        # Derived from the table: the queues, by limit name and then by tenant.
        self._queues: dict[str, dict[str, Sorted[QueueEntry]]] = {}
        self._entries: dict[Key, QueueEntry] = {}
        self._arrivals = count()
        self._waiting = Counter[str]()
        self._wakes = context.agenda.kind(Rank.LIMIT_QUEUE, self._wakes_ms.get, self._serve)
        self._timeouts = context.agenda.kind(
            Rank.LIMIT_REQUEST_TIMEOUT, self._until_ms, lambda key: self._end(key, "timeout")
        )
        for row in context.stored.rows(TAKERS):
            self._add(row)
        for name, at_ms in context.stored.rows(WAKES):
            self.wake(name, at_ms)

    def handlers(self) -> Handlers:
        return {TakeFromLimit: self.take, LeaveLimit: self.leave}

    def collect_state(self) -> Saved:
        return {TAKERS: list(self._table.values()), WAKES: sorted(self._wakes_ms.items())}

    def take(self, command: TakeFromLimit) -> Done | LimitQueued | Rejected:
        """Grant a request now, queue it, or reject it if it cannot be granted within its ``wait_max_ms``."""
        key = (command.tenant, command.request)
        now_ms = self._context.now_ms
        is_queued_retry = key in self._table
        if is_queued_retry:
            return LimitQueued()
        if oversize_reason := self._limits.oversize_reason(command):
            return _limit_reached(command, oversize_reason, 0)
        # Both the tenant's limit and the fleet's (tenant "") must have capacity.
        tenant_fits_ms = self._limits.fits_ms(command.tenant, command)
        fleet_fits_ms = self._limits.fits_ms("", command)
        wait_ms = max(tenant_fits_ms, fleet_fits_ms) - now_ms
        if wait_ms > command.wait_max_ms:
            return _limit_reached(
                command, f"limit {command.name} has no room for this in the next {wait_ms} ms", wait_ms
            )

        # Queue even a request that cannot wait, so that it does not overtake those that are ahead of it.
        self._add(LimitWaiter(command, self._priority(command), now_ms + command.wait_max_ms))
        self._serve(command.name, key)
        was_granted = key not in self._table
        if was_granted:
            return Done(revision=self._context.revision)
        if command.wait_max_ms and self._waiting[command.tenant] <= WAITING_MAX:
            return LimitQueued()

        self._remove(key)
        crowded = f"{WAITING_MAX} requests of the tenant wait already{self._context.fixed_note}"
        why = crowded if command.wait_max_ms else "others are ahead"
        return _limit_reached(command, f"limit {command.name} has no room for this: {why}", STEP_MS)

    def leave(self, command: LeaveLimit) -> Done:
        key = (command.tenant, command.request)
        if key in self._table:
            self._end(key, "cancelled")
        return Done(revision=self._context.revision)

    def _priority(self, command: TakeFromLimit) -> int:
        """Return the priority of the requesting run's job, or the request's own priority if there is no such job."""
        run = self._runs.table.get(command.run)
        if run is None or run.tenant != command.tenant:
            return command.priority
        job = self._jobs.table.get((run.tenant, run.job))
        return command.priority if job is None else job.spec.priority

    def _serve(self, name: str, asking: Key | None = None) -> None:
        """Grant every queued request that the limit ``name`` has capacity for.

        Each grant emits an event, except for ``asking``. That is the request being applied, whose caller learns of the
        grant from the command's result.
        """
        while name in self._queues:
            key, at_ms = self._next(name)
            if key is None:
                self.wake(name, at_ms)
                return
            wants = self._table[key].wants
            # The request was small enough when it was queued, so the limit has been lowered since.
            if self._limits.oversize_reason(wants):
                self._end(key, "limit_lowered")
                continue
            self._limits.take(wants)
            if key == asking:
                self._remove(key)
            else:
                self._end(key, GRANTED)

    def _next(self, name: str) -> tuple[Key | None, int]:
        """Return the request to grant now. If there is none, return None and the time at which to check again."""
        limits = self._limits
        now_ms = self._context.now_ms
        ready = []
        later_ms = []
        taken = limits.taken_by_tenants(name)

        # Only the first request of each tenant's queue can be next.
        for tenant, queue in self._queues[name].items():
            _, arrival, key = next(iter(queue))
            at_ms = limits.fits_ms(tenant, self._table[key].wants)
            if at_ms > now_ms:
                later_ms.append(at_ms)
            else:
                ready.append((taken.get(tenant, 0), arrival, key))

        if ready:
            # These requests fit into their tenants' own limits. The tenant that has recently taken the least goes next,
            # as soon as the fleet's limit (tenant "") has capacity too.
            _, _, key = min(ready)
            at_ms = limits.fits_ms("", self._table[key].wants)
            if at_ms <= now_ms:
                return key, now_ms
            later_ms.append(at_ms)
        return None, min(later_ms)

    def wake(self, name: str, at_ms: int = 0) -> None:
        """Schedule a limit's queues to be served at ``at_ms``, or during this apply if ``at_ms`` is 0."""
        if name in self._queues:
            self._wakes_ms[name] = at_ms or self._context.now_ms
            self._wakes.arm(name, self._wakes_ms[name])

    def _until_ms(self, key: Key) -> int | None:
        return self._table[key].until_ms if key in self._table else None

    def _end(self, key: Key, cause: str) -> None:
        """End a wait with an event. A retry then gets the cached grant, or counts as new if nothing was granted."""
        name = self._table[key].wants.name
        tenant, request = key
        asked = RequestKey(tenant, "", request)
        self._remove(key)
        revision = self._context.emit(Kind.LIMIT_WAIT_ENDED, tenant, name, waiter=waiter_of(*key), cause=cause)
        if cause == GRANTED:
            self._requests.amend(asked, Done(revision=revision))
        else:
            self._requests.forget(asked)

    def _add(self, row: LimitWaiter) -> None:
        tenant = row.wants.tenant
        key = (tenant, row.wants.request)
        self._table[key] = row
        self._entries[key] = (-row.priority, next(self._arrivals), key)
        self._queues.setdefault(row.wants.name, {}).setdefault(tenant, Sorted()).add(self._entries[key])
        self._waiting[tenant] += 1
        self._timeouts.arm(key, row.until_ms)

    def _remove(self, key: Key) -> None:
        tenant = key[0]
        name = self._table.pop(key).wants.name
        self._timeouts.disarm(key)
        self._waiting[tenant] -= 1
        self.wake(name)  # The request may have blocked smaller ones behind it.
        queues = self._queues[name]
        queues[tenant].remove(self._entries.pop(key))
        if not queues[tenant]:
            del queues[tenant]
        if not queues:
            del self._queues[name], self._wakes_ms[name]


def _limit_reached(command: TakeFromLimit, message: str, delay_ms: int) -> Rejected:
    return reject(Reason.LIMIT_REACHED, message, limit=command.name, retry_delay_ms=delay_ms)
