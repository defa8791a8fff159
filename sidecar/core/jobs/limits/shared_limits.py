"""Rate and concurrency limits that all replicas share, for example for a model API, an account or a database.

Rules
  * A limit can cap the number of concurrent runs. It can also cap run starts, requests and model tokens per minute. A
    maximum of 0 means unlimited. A job names the limits that its runs need. A limit that does not exist blocks nothing.
  * A tenant's limit applies to that tenant. A fleet limit (tenant "") applies to all tenants together, in addition to
    any tenant limit of the same name.
  * The per-minute maximums hold for every sliding minute. Each 5-second step admits a twelfth of the maximum, or a
    single item of any size.
  * Within a step, requests are *spaced* at the step's rate. So no second gets more than 1.25 times the maximum's rate,
    plus one grant. A caller that waits for at most a step is not spaced, but its requests delay those that are.
  * Application code takes requests and model tokens explicitly, and waits for them in the queues of limit_queues.py.
  * A caller that receives "too many requests" (HTTP 429) puts a *hold* on the limit, which blocks everything that needs
    the limit for the given time. A run that is deferred for a given time also puts a hold on its limit, if its job
    needs exactly one limit. A later report can extend a hold, but only an operator can lift it early.
  * An operator's hold is also recorded separately, so that an agent's longer hold cannot hide it.
  * An agent's hold applies to the caller's tenant. It also applies to the fleet limit of the same name, if that limit
    trusts the tenant.
  * After a hold, the limit ramps up: it admits one start or request in the first second, then two, then four.
  * A limit with no maximums and no trusted tenants is stored only during a hold and the following ramp-up.
  * ``Assignment`` picks the next waiting run. Tenants alternate, and priority applies within a tenant.
  * Limits that exist only for a hold do not count against the number of limits that an operator can set.

Terms
  * Usage (``Used``) is a series of (step number, amount) pairs. A limit has one for run starts (``started``), requests
    (``requested``) and model tokens (``spent``), but only while it caps them.
  * ``held_until_ms`` stays set during the ramp-up, in which ``returned`` counts the admitted starts and requests.
  * ``taken_by`` is each tenant's usage of a fleet limit, which decides whose request goes next.
  * ``opened`` lists the limits that may have capacity again, so that their waiting occurrences are checked.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Protocol

import msgspec
from msgspec.structs import replace

from sidecar.core.jobs.limits.commands import HoldSharedLimit, SetSharedLimit, TakeFromLimit
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context, reject_at_capacity
from sidecar.core.kernel.identity import Role, describe_author
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, Reason, Rejected
from sidecar.core.kernel.snapshot import Saved, Table

MINUTE_MS = 60_000
STEP_MS = 5_000
# A spaced request is granted less than AHEAD_MS early. Queued ones are granted on a beat, so that they need few ticks.
AHEAD_MS = 200
BEAT_MS = 100
# Usage is counted in intervals of ``STEP_MS``. Any period of one minute overlaps at most this many intervals.
WINDOW_STEPS = MINUTE_MS // STEP_MS + 1
# After a hold ends, the number of starts and requests that a limit admits doubles every second. This ramp-up ends after
# RAMP_UP_MS, when the number exceeds any maximum that a limit can have.
RAMP_UP_MS = 30_000
# The most limits per tenant. Agents can also create limits, by putting a hold on a new name.
SHARED_LIMITS_MAX = 100
EVERY_TENANT = "*"
# The value that stands for 100% of a fleet limit. A tenant's usage is stored as an integer fraction of this value.
WHOLE = 10**9

Used = tuple[tuple[int, int], ...]  # (step number, amount used) pairs; the step number is cluster time // STEP_MS


class OperatorHold(msgspec.Struct, frozen=True, array_like=True):
    until_ms: int  # cluster time
    identity: str
    actor: str
    reason: str


class SharedLimit(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    tenant: str  # empty for a fleet limit
    name: str
    runs_max: int = 0  # concurrent runs
    starts_max: int = 0  # this and the next two maximums are per minute
    requests_max: int = 0
    tokens_max: int = 0
    actor: str = ""
    reason: str = ""
    wall_ms: int = 0
    source: str = ""  # the file that defines the limit
    held_until_ms: int = 0  # cluster time; 0 if there is neither a hold nor a ramp-up
    held_by: str = ""
    held_reason: str = ""
    returned: int = 0  # the starts and requests admitted since the hold ended
    started: Used = ()
    requested: Used = ()
    spent: Used = ()  # model tokens
    # Only fleet limits use these two fields. ``taken_by`` is each tenant's recent usage. ``trusted`` lists the tenants
    # whose HTTP 429 responses block the limit for all tenants.
    taken_by: tuple[tuple[str, Used], ...] = ()
    trusted: tuple[str, ...] = ()
    held_identity: Annotated[str, Since(Feature.AUTHORS)] = ""  # authenticated, unlike ``held_by``
    # The one that ends last; it may have ended.
    operator_hold: Annotated[OperatorHold | None, Since(Feature.OPERATOR_RIGHTS)] = None
    # The cluster time of the next request, if all were evenly spaced. It is at most a step ahead.
    next_request_us: Annotated[int, Since(Feature.EVEN_REQUESTS)] = 0

    @property
    def is_configured(self) -> bool:
        return bool(self.runs_max or self.starts_max or self.requests_max or self.tokens_max or self.trusted)


SHARED_LIMITS = Table(19, list[SharedLimit], since=Feature.SHARED_LIMITS)


class SharedLimitCallbacks(Protocol):
    """The calls that ``SharedLimits`` makes to parts that are constructed after it. See wiring.py."""

    @abstractmethod
    def on_limit_changed(self, name: str) -> None:
        """Recheck the requests that are queued for a limit whose bounds or hold have changed."""


class SharedLimits(Part):
    def __init__(self, context: Context, callbacks: SharedLimitCallbacks) -> None:
        super().__init__(context)
        self._callbacks = callbacks
        self.table = {(row.tenant, row.name): row for row in context.stored.rows(SHARED_LIMITS)}
        # The limits that may have become available, so that runs waiting for them need another check.
        self.opened: dict[Key, None] = {}
        self._opens = context.agenda.kind(Rank.LIMIT_OPENS, self._opens_ms, self._open)
        self._hold_ends = context.agenda.kind(Rank.LIMIT_HOLD_ENDS, self._hold_ends_ms, self._clear_hold)
        # Derived: the number of active runs that need each limit, per tenant. Tenant "" holds the total.
        self._runs: dict[Key, int] = {}
        for key, row in self.table.items():
            if row.held_until_ms:
                self._hold_ends.arm(key, row.held_until_ms + RAMP_UP_MS)

    def handlers(self) -> Handlers:
        return {SetSharedLimit: self.set, HoldSharedLimit: self.hold}

    def collect_state(self) -> Saved:
        return {SHARED_LIMITS: list(self.table.values())}

    # ---- commands ------------------------------------------------------------------------------------------------

    def set(self, command: SetSharedLimit) -> Done | Rejected:
        """Create or change a limit. Remove it if it has no maximums, no trusted tenants and no hold."""
        key = (command.tenant, command.name)
        refusal = self.refusal_of([command])
        if refusal is not None:
            return refusal
        row = self.table.get(key) or SharedLimit(tenant=command.tenant, name=command.name)
        self._put(
            replace(
                row,
                runs_max=command.runs_max,
                starts_max=command.starts_max,
                requests_max=command.requests_max,
                tokens_max=command.tokens_max,
                actor=command.actor,
                reason=command.reason,
                wall_ms=self._context.stamp.wall_ms,
                source=command.source,
                trusted=command.trusted,
            )
        )
        return Done(revision=self._context.revision)

    def refusal_of(self, commands: Sequence[SetSharedLimit]) -> Rejected | None:
        """Return a rejection if setting all of these limits would exceed a tenant's number of limits."""
        keys = list(self.table)
        if self._context.has(Feature.TENANT_ISOLATION):
            # An agent's hold creates a row too, which must not keep an operator from setting a limit.
            keys = [key for key in keys if self.table[key].is_configured]
        keys += [(each.tenant, each.name) for each in commands]
        counts = Counter(tenant for tenant, _ in dict.fromkeys(keys))
        if any(counts[each.tenant] > SHARED_LIMITS_MAX for each in commands):
            return _full()
        return None

    def hold(self, command: HoldSharedLimit) -> Done | Rejected:
        """Block a limit for some time (a hold), or lift the block.

        An operator's hold affects only the named limit. An agent's hold may also block the fleet limit of the same
        name.
        """
        # Only an operator's command names an actor.
        is_agents_hold = command.for_ms > 0 and not command.actor
        key = (command.tenant, command.name)
        if is_agents_hold:
            refusal = self.hold_for(key, command.for_ms, command.held_by, command.reason, command.identity)
        else:
            refusal = self._hold(key, command.for_ms, command.held_by, command.reason, command.identity)
        if refusal is not None:
            return refusal
        if command.for_ms:
            self._note_operator_hold(key, command)
        return Done(revision=self._context.revision)

    def _note_operator_hold(self, key: Key, command: HoldSharedLimit) -> None:
        """Record an operator's hold separately, so that an agent's longer hold cannot hide it."""
        by = self._context.by
        # ``caller_identity`` is empty at a feature level that records no authors.
        if by is None or by.role < Role.OPERATOR or not self._context.caller_identity:
            return
        row = self.table[key]
        until_ms = self._context.now_ms + command.for_ms
        if row.operator_hold is None or until_ms > row.operator_hold.until_ms:
            placed = OperatorHold(until_ms, by.identity, command.held_by, command.reason)
            self.table[key] = replace(row, operator_hold=placed)

    def hold_for(self, key: Key, for_ms: int, by: str, reason: str, identity: str = "") -> Rejected | None:
        """Block a tenant's limit for ``for_ms`` on behalf of an agent.

        If the fleet's limit of the same name trusts the tenant, block that limit too. All tenants can read a fleet
        limit, so the agent's name and reason are not copied to it.
        """
        tenant, name = key
        refusal = self._hold(key, for_ms, by, reason, identity)
        fleet = self.table.get(("", name))
        trusted = () if fleet is None else fleet.trusted
        if tenant in trusted or EVERY_TENANT in trusted:
            by = f"tenant {tenant}"
            identity = by if self._context.has(Feature.AUTHORS) else ""
            return self._hold(("", name), for_ms, by, "too many requests", identity)
        return refusal

    def _hold(self, key: Key, for_ms: int, by: str, reason: str, identity: str) -> Rejected | None:
        """Block one limit for ``for_ms``, unless its current hold ends later. A ``for_ms`` of 0 lifts the hold."""
        row = self._row(key)
        if isinstance(row, Rejected):
            return row
        if for_ms:
            until_ms = self._context.now_ms + for_ms
            if until_ms <= row.held_until_ms:
                return None
            row = replace(row, held_until_ms=until_ms)
        else:
            row = replace(row, held_until_ms=0, operator_hold=None)
        # ``returned`` counts the starts and requests of the ramp-up after a hold. That ramp-up restarts here.
        self._put(replace(row, held_by=by, held_identity=identity, held_reason=reason, returned=0))
        return None

    def _row(self, key: Key) -> SharedLimit | Rejected:
        """Return the limit's row, or a new one if the tenant has capacity for it."""
        if key in self.table:
            return self.table[key]
        tenant, name = key
        if sum(owner == tenant for owner, _ in self.table) >= SHARED_LIMITS_MAX:
            return _full()
        return SharedLimit(tenant=tenant, name=name)

    def _put(self, row: SharedLimit) -> None:
        """Store a changed limit, or drop it if it has neither settings nor a hold. Recheck its waiters."""
        key = (row.tenant, row.name)
        self.opened[key] = None
        self._callbacks.on_limit_changed(row.name)
        # Cancel the scheduled recheck of this limit. Its time was computed from the old row, and may now be too late.
        self._opens.disarm(key)
        if row.held_until_ms:
            self._hold_ends.arm(key, row.held_until_ms + RAMP_UP_MS)
        if row.is_configured or row.held_until_ms:
            self.table[key] = row
        else:
            self.table.pop(key, None)

    # ---- requests and model tokens -------------------------------------------------------------------------------

    def oversize_reason(self, wants: TakeFromLimit) -> str:
        """Return the reason why a request is too large to ever be granted, or "" if it is not."""
        for row in self._of(wants.tenant, (wants.name,)):
            for most, asked, what in (
                (row.requests_max, wants.requests, "requests"),
                (row.tokens_max, wants.tokens, "tokens"),
            ):
                if most and asked > most:
                    return f"{asked} {what} are more than limit {row.name} lets through in a minute, {most}"
        return ""

    def fits_ms(self, tenant: str, wants: TakeFromLimit) -> int:
        """Return the earliest time at which the limit of ``tenant`` ("" for the fleet) has capacity for a request.

        If the request is too large to ever fit, return the current time, so that it is rejected without waiting.
        """
        row = self.table.get((tenant, wants.name))
        now_ms = self._context.now_ms
        if row is None or self.oversize_reason(wants):
            return now_ms
        requests_ms = _fits_ms(row.requested, row.requests_max, wants.requests, now_ms)
        tokens_ms = _fits_ms(row.spent, row.tokens_max, wants.tokens, now_ms)
        if wants.requests and (wants.wait_max_ms > STEP_MS or wants.stays_spaced):
            beats = (row.next_request_us // 1_000 - AHEAD_MS) // BEAT_MS + 1
            requests_ms = max(requests_ms, beats * BEAT_MS)
        return max(_ramp_admits_ms(row), requests_ms, tokens_ms)

    def take(self, wants: TakeFromLimit) -> None:
        """Count a granted request against the tenant's and the fleet's limit."""
        step = self._context.now_ms // STEP_MS
        for row in self._of(wants.tenant, (wants.name,)):
            is_ramping_up = bool(row.held_until_ms)
            is_fleet_limit = not row.tenant
            # A limit tracks only the kinds of usage that it caps.
            self.table[(row.tenant, row.name)] = replace(
                row,
                requested=_add_usage(row.requested, step, wants.requests) if row.requests_max else (),
                spent=_add_usage(row.spent, step, wants.tokens) if row.tokens_max else (),
                returned=row.returned + 1 if is_ramping_up else 0,
                taken_by=_taken_with(row, wants, step) if is_fleet_limit else (),
                next_request_us=self._next_request_us(row, wants.requests),
            )

    def _next_request_us(self, row: SharedLimit, requests: int) -> int:
        if not row.requests_max or not self._context.has(Feature.EVEN_REQUESTS):
            return 0
        now_us = self._context.now_ms * 1_000
        spacing_us = requests * STEP_MS * 1_000 // _step_max(row.requests_max)
        return min(max(row.next_request_us, now_us) + spacing_us, now_us + STEP_MS * 1_000)

    def taken_by_tenants(self, name: str) -> dict[str, int]:
        """Return each tenant's usage of a fleet limit in the last minute."""
        fleet = self.table.get(("", name))
        now_ms = self._context.now_ms
        return {tenant: used_in_minute(used, now_ms) for tenant, used in fleet.taken_by} if fleet else {}

    # ---- runs ----------------------------------------------------------------------------------------------------

    def record_start(self, tenant: str, names: Iterable[str]) -> None:
        """Count the start of a run against the limits that it needs."""
        step = self._context.now_ms // STEP_MS
        for row in self._of(tenant, names):
            started = _add_usage(row.started, step, 1) if row.starts_max else ()
            is_ramping_up = bool(row.held_until_ms)
            returned = row.returned + 1 if is_ramping_up else 0
            self.table[(row.tenant, row.name)] = replace(row, started=started, returned=returned)

    def count(self, tenant: str, names: Iterable[str], change: int) -> None:
        """Add ``change`` to the number of active runs that need these limits."""
        for name in names:
            for key in ((tenant, name), ("", name)):
                self._runs[key] = self._runs.get(key, 0) + change
                if change < 0:  # A run has ended, so the occurrences that wait for this limit need another check.
                    self.opened[key] = None
                    if not self._runs[key]:
                        del self._runs[key]

    def running(self, key: Key) -> int:
        return self._runs.get(key, 0)

    def blocking_limit(self, tenant: str, names: Iterable[str]) -> SharedLimit | None:
        """Return the first of these limits that blocks a run from starting now, or None."""
        for row in self._of(tenant, names):
            key = (row.tenant, row.name)
            if row.runs_max and self.running(key) >= row.runs_max:
                return row
            if self._run_fits_ms(row) > self._context.now_ms:
                return row
        return None

    def watch(self, row: SharedLimit) -> Key:
        """Arrange for a limit's key to be added to ``opened`` when a run may start again, and return the key."""
        key = (row.tenant, row.name)
        # Only a hold or the start rate needs a timer. If concurrency is the obstacle, the end of a run adds the key.
        opens_ms = self._run_fits_ms(row)
        if opens_ms > self._context.now_ms:
            self._opens.arm(key, opens_ms)
        return key

    def describe_block(self, row: SharedLimit) -> str:
        """Describe why a limit blocks runs."""
        running = self.running((row.tenant, row.name))
        if row.held_until_ms > self._context.now_ms:
            by = describe_author(row.held_identity, row.held_by) if self._context.has(Feature.AUTHORS) else row.held_by
            return f"held by {by}: {row.held_reason}" if row.held_reason else f"held by {by}"
        if row.runs_max and running >= row.runs_max:
            return f"{running} of {row.runs_max} at once"
        if _ramp_admits_ms(row) > self._context.now_ms:
            return "it was held, and opens gradually"
        started = used_in_minute(row.started, self._context.now_ms)
        return f"{started} of {row.starts_max} starts a minute, which are spread over it"

    def _of(self, tenant: str, names: Iterable[str]) -> Iterator[SharedLimit]:
        """Yield the existing limits with these names that apply to a tenant: its own and the fleet's."""
        if self.table:
            for name in names:
                for key in ((tenant, name), ("", name)):
                    if key in self.table:
                        yield self.table[key]

    def _run_fits_ms(self, row: SharedLimit) -> int:
        """Return the earliest time at which the hold and the start rate allow a run. Concurrency is not considered."""
        return max(_ramp_admits_ms(row), _fits_ms(row.started, row.starts_max, 1, self._context.now_ms))

    # ---- deadlines -----------------------------------------------------------------------------------------------

    def _opens_ms(self, key: Key) -> int | None:
        row = self.table.get(key)
        return None if row is None else self._run_fits_ms(row)

    def _open(self, key: Key) -> None:
        self.opened[key] = None

    def _hold_ends_ms(self, key: Key) -> int | None:
        row = self.table.get(key)
        return row.held_until_ms + RAMP_UP_MS if row is not None and row.held_until_ms else None

    def _clear_hold(self, key: Key) -> None:
        """Clear a limit's hold after the ramp-up has finished."""
        self._hold(key, for_ms=0, by="", reason="", identity="")


def used_in_minute(used: Used, now_ms: int) -> int:
    last_expired_step = now_ms // STEP_MS - WINDOW_STEPS
    return sum(amount for step, amount in used if step > last_expired_step)


def _full() -> Rejected:
    return reject_at_capacity(Reason.SHARED_LIMITS_FULL, "no room for a limit", "shared_limits_max", SHARED_LIMITS_MAX)


def _taken_with(fleet: SharedLimit, wants: TakeFromLimit, step: int) -> tuple[tuple[str, Used], ...]:
    """Return ``fleet.taken_by`` with a request added.

    The request counts as the fraction of the limit that it uses, in requests or in model tokens, whichever is larger.
    """
    asked = ((wants.requests, fleet.requests_max), (wants.tokens, fleet.tokens_max))
    fractions = [amount * WHOLE // most for amount, most in asked if most]
    # Every request counts at least 1, so that tenants alternate even at a limit without maximums.
    part = max([1, *fractions])

    # Drop the tenants that have taken nothing in the last minute.
    taken = {}
    for tenant, used in fleet.taken_by:
        last_step, _ = used[-1]
        if last_step > step - WINDOW_STEPS:
            taken[tenant] = used
    taken[wants.tenant] = _add_usage(taken.get(wants.tenant, ()), step, part)
    return tuple(taken.items())


def _step_max(most: int) -> int:
    """Return one step's part of a per-minute maximum, rounded up."""
    return (most * STEP_MS + MINUTE_MS - 1) // MINUTE_MS


def _ramp_admits_ms(row: SharedLimit) -> int:
    """Return the earliest time at which a limit admits the next run or request after a hold.

    The limit ramps up: it admits one in the first second, two in the next, then four, and so on.
    """
    if not row.held_until_ms:
        return 0
    position = row.returned + 1  # among the runs and requests since the hold ended
    seconds_after_hold = position.bit_length() - 1  # 0 for the 1st, 1 for the 2nd and 3rd, 2 for the 4th to 7th
    return row.held_until_ms + 1_000 * seconds_after_hold


def _fits_ms(used: Used, most: int, amount: int, now_ms: int) -> int:
    """Return when ``amount`` first fits under the per-minute maximum ``most``. Requires ``amount <= most``."""
    is_unlimited = not most
    if is_unlimited or not amount:
        return now_ms
    step = now_ms // STEP_MS
    in_step = sum(begun for each, begun in used if each == step)
    # Each step admits only its part of the maximum, which spreads the usage over the minute. The first amount of a step
    # is exempt, because a large amount could otherwise never pass.
    if in_step and in_step + amount > _step_max(most):
        step += 1
    # Wait until enough earlier usage has left the sliding minute.
    while used_in_minute(used, step * STEP_MS) + amount > most:
        step += 1
    return max(now_ms, step * STEP_MS)


def _add_usage(used: Used, step: int, amount: int) -> Used:
    """Return ``used`` with an amount added in ``step``. A new step drops those that have left the window."""
    if not amount:
        return used
    if used:
        last_step, last_amount = used[-1]
        if last_step == step:
            return (*used[:-1], (step, last_amount + amount))
    recent = [(earlier, count) for earlier, count in used if earlier > step - WINDOW_STEPS]
    return (*recent, (step, amount))
