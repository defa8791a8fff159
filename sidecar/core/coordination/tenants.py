"""Each tenant's usage of the cluster's limits, tenant quotas, and fairness between tenants.

Rules
  * The values in ``Limits`` apply to the whole cluster. A tenant may have a quota (``Quotas``) for each kind of
    resource. A tenant without a quota may use whatever the other tenants leave, unless the kind has a built-in quota.
  * Only an *overdraft* exceeds a quota, by a fixed part of it, and it may exceed the cluster's limit likewise. Due
    times and one waiting run at a time get an eighth (jobs/runs/space_waits.py). The results of records get a quarter.
  * Each limit has an extra reserve of 25% for small tenants. When the limit is reached, a tenant may still grow while
    it uses less than a quarter of the remaining reserve. One tenant that fills a limit therefore does not block the
    others, and many small tenants fit into the reserve.
  * The history of occurrences counts as free when a tenant asks for capacity, because it gives way afterwards
    (jobs/sealing.py, jobs/shortening.py). A tenant cannot displace the history of those that use less than it needs.
  * A new quota applies from the next request on. The tenant keeps what it already has.
  * Tenants start runs round-robin (``rank``). Priorities apply only within a tenant.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeVar

import msgspec

from sidecar.core.coordination.commands import SetQuotas
from sidecar.core.kernel.commands import Limits
from sidecar.core.kernel.context import FULL_RETRY_DELAY_MS, Context, reject_at_capacity
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, Reason, Rejected
from sidecar.core.kernel.snapshot import Saved, Table, Value

T = TypeVar("T")

# Each cluster limit has an extra reserve for small tenants, whose size is the limit divided by this number. A tenant
# may draw on the reserve while its total usage is at most the unused reserve divided by this number.
RESERVE_PART = 4
OVERDRAFT_PART = 8
# The most tenants for which the time of their last run start is stored.
RANKS_MAX = 1_000

# For each kind of resource: the field of ``Limits`` that bounds it, and the reason and message of the rejection.
KINDS = {
    "sessions": ("sessions_max", Reason.SESSIONS_FULL, "no room for a session"),
    "leases": ("leases_max", Reason.LEASES_FULL, "no room for a lease"),
    "holders": ("leases_max", Reason.LEASES_FULL, "no room for a holder"),
    "waiters": ("waiters_max", Reason.WAITERS_FULL, "no room for a waiter"),
    "records": ("records_max", Reason.RECORDS_FULL, "no room for a record"),
    "record_bytes": ("record_bytes_max", Reason.RECORDS_FULL, "no room for the record"),
    "record_disk_bytes": ("record_disk_bytes_max", Reason.RECORDS_FULL, "the record does not fit the disk"),
    "live_records": ("live_records_max", Reason.RECORDS_FULL, "the record does not fit the memory"),
    "live_record_bytes": ("live_record_bytes_max", Reason.RECORDS_FULL, "the record does not fit the memory"),
    "step_bytes": ("step_bytes_max", Reason.STEPS_FULL, "the step does not fit"),
    "jobs": ("jobs_max", Reason.JOBS_FULL, "no room for a job"),
    "job_bytes": ("job_bytes_max", Reason.JOBS_FULL, "no room for a specification"),
    "occurrences": ("occurrences_max", Reason.OCCURRENCES_FULL, "no room for an occurrence"),
    "switches": ("switches_max", Reason.SWITCHES_FULL, "no room for a switch"),
    "tokens": ("tokens_max", Reason.TOKENS_FULL, "cannot create an access token"),
}
# The kinds that apply only where records are sealed (record_space.py). They have no quotas.
SEALED_KINDS = ("record_disk_bytes", "live_records", "live_record_bytes")
# The cluster's limits that are not settings, and so are not in ``Limits``.
FIXED_LIMITS = {"tokens_max": 5_000}
# The quotas that apply to a tenant for which no quota of that kind is set.
BUILT_IN_QUOTAS = {"tokens": 1_000}
# The name of the quota on a tenant's write requests per second. Each node counts these requests itself, so the counts
# are not replicated.
REQUESTS = "requests"
# The quotas on a tenant's open watches and lease observers. Each node counts these itself (stream_quotas.py).
WATCHES = "watches"
OBSERVERS = "observers"
# The quota on a tenant's retained events. Exceeding it evicts events, and rejects nothing (event_history.py).
EVENTS = "events"
# The quota on a tenant's pending notifications. A new one beyond it evicts the tenant's oldest (webhooks.py).
NOTIFICATIONS_KIND = "notifications"


def fits_reserve(limit: int, total: int, used: int) -> bool:
    """Return whether a tenant is small enough for the reserve beyond ``limit``.

    ``used`` is the tenant's usage and ``total`` that of all tenants. Both include the requested growth.
    """
    reserve = limit // RESERVE_PART
    reserve_used = total - limit
    reserve_left = reserve - reserve_used
    return used * RESERVE_PART <= reserve_left


class Quotas(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The quotas of a tenant. Tenant "" holds the default quotas for tenants that have none of their own."""

    tenant: str
    most: tuple[tuple[str, int], ...]  # sorted (kind, maximum) pairs; see KINDS
    actor: str = ""
    reason: str = ""
    wall_ms: int = 0


QUOTAS = Table(14, list[Quotas], since=Feature.QUOTAS)
# A tenant that has started no run for this long may use the reserved part of the start rate (start_rate.py).
QUIET_MS = 500

LastStart = tuple[str, int]  # a tenant, and the cluster time at which its last run started
# Ordered by last start, oldest first.
RANKS = Value[list[LastStart]](10, list[LastStart], [], since=Feature.QUOTAS)


class Usage:
    """The usage of one kind of resource, per tenant and in total, with the checks against its limit and quotas."""

    def __init__(self, tenants: Tenants, kind: str) -> None:
        self._tenants = tenants
        self.kind = kind
        self.limit_name, self.reason, self.what = KINDS[kind]
        self.total = 0
        self.extra: dict[str, int] = {}  # the part of ``used`` that counts as free (long_histories.py, effect_space.py)
        self.used: dict[str, int] = {}
        self.evictable: dict[str, int] = {}  # the part of ``used`` that can give way to new entries (fullness.py)
        self.in_history: dict[str, int] = {}  # the part of ``used`` that belongs to the history of occurrences
        self.over_quota: dict[str, None] = {}

    @property
    def limit(self) -> int:
        if self.limit_name in FIXED_LIMITS:
            return FIXED_LIMITS[self.limit_name]
        limit: int = getattr(self._tenants.limits, self.limit_name)
        return limit

    def copy(self) -> Usage:
        """Return an independent copy, in which a dry run can count its changes."""
        copy = Usage(self._tenants, self.kind)
        copy.total = self.total
        copy.used = dict(self.used)
        copy.extra = dict(self.extra)
        copy.in_history = self.in_history
        return copy

    def most(self, tenant: str) -> int:
        """Return the most that a tenant may use: its quota or the cluster's limit, whichever is lower."""
        quota = self._tenants.quota(tenant, self.kind)
        return self.limit if quota is None else min(quota, self.limit)

    def exceeds_quota(self, tenant: str, growth: int) -> bool:
        quota = self._tenants.quota(tenant, self.kind)
        return quota is not None and self.used.get(tenant, 0) + growth > quota

    def add(self, tenant: str, change: int) -> None:
        """Add ``change``, which may be negative, to a tenant's usage."""
        if change:
            self.total += change
            if used := self.used.get(tenant, 0) + change:
                self.used[tenant] = used
            else:
                del self.used[tenant]
            if self._tenants.quotas:
                self.check_quota(tenant)

    def check_quota(self, tenant: str) -> None:
        """Update ``over_quota``, which saves the eviction of history a search of all tenants in each apply."""
        has_history = self.kind in ("occurrences", "job_bytes")
        quota = self._tenants.quota(tenant, self.kind) if has_history else None
        if quota is not None and self.used.get(tenant, 0) > quota:
            self.over_quota[tenant] = None
        else:
            self.over_quota.pop(tenant, None)

    def add_evictable(self, tenant: str, change: int) -> None:
        """Add ``change``, which may be negative, to the part of a tenant's usage that can give way."""
        _add(self.evictable, tenant, change)

    def add_extra(self, tenant: str, change: int) -> None:
        _add(self.extra, tenant, change)

    def add_in_history(self, tenant: str, change: int) -> None:
        _add(self.in_history, tenant, change)

    def _after(self, tenant: str, growth: int) -> tuple[int, int]:
        """Return the tenant's usage and the total after a growth, without the parts that count as free."""
        used = self.used.get(tenant, 0) + growth
        total = self.total + growth
        if self.extra and self._tenants.has_long_histories:
            return used - self.extra.get(tenant, 0), total - sum(self.extra.values())
        return used, total

    def _after_eviction(self, tenant: str, growth: int) -> tuple[int, int]:
        """Like ``_after``, without the history that would give way to the tenant."""
        needed = self.used.get(tenant, 0) - self.in_history.get(tenant, 0) + growth
        total = self.total + growth
        for owner, history in self.in_history.items():
            beyond_needed = max(self.used.get(owner, 0) - needed, self.extra.get(owner, 0))
            total -= history if owner == tenant else min(history, beyond_needed)
        return needed, total

    def tenant_to_shorten(self) -> str:
        """Return the tenant that must lose history to a quota or to the cluster's limit, or ""."""
        for tenant in sorted(self.over_quota):
            if tenant in self.in_history and not self._allows(tenant, *self._after(tenant, 0)):
                return tenant
        if self.total <= self.limit or not self.in_history:
            return ""
        tenant = max(self.in_history, key=lambda each: (self.used[each], each))
        used, total = self._after(tenant, 0)
        may_use_reserve = tenant != self.largest_user() and fits_reserve(self.limit, total, used)
        return "" if total <= self.limit or may_use_reserve else tenant

    def tenant_to_evict(self, tenant: str, growth: int) -> str:
        """Return the tenant that must free capacity before ``tenant`` can grow by ``growth``, or "" if the growth fits.

        The extra reserve for small tenants is not considered.
        """
        quota = self._tenants.quota(tenant, self.kind)
        used, total = self._after(tenant, growth)
        if quota is not None and used > quota:
            return tenant
        exceeds_cluster_limit = total > self.limit
        return self.largest_user() if exceeds_cluster_limit and self.used else ""

    def fits(self, tenant: str, growth: int, beside: int = 0) -> bool:
        """Return whether a tenant may grow by ``growth``.

        ``beside`` is the amount by which other tenants grow in the same command.
        """
        used, total = self._after(tenant, growth)
        if self._allows(tenant, used, total + beside):
            return True
        if not self._tenants.history_gives_way:
            return False
        used, total = self._after_eviction(tenant, growth)
        return self._allows(tenant, used, total + beside)

    def _allows(self, tenant: str, used: int, total: int) -> bool:
        quota = self._tenants.quota(tenant, self.kind)
        part = self._tenants.overdraft_part
        if quota is not None and used > quota + (part and quota // part):
            return False
        limit = self.limit
        if total <= limit + (part and limit // part):
            return True
        # The cluster's limit is exceeded, so only the reserve for small tenants is left.
        return self._tenants.fairness_enabled and fits_reserve(limit, total, used)

    def refusal_of(self, growths: Mapping[str, int]) -> Rejected | None:
        """Return a rejection unless all of these tenants can grow by the given amounts at once."""
        total = sum(growths.values())
        for tenant, growth in growths.items():
            refusal = self.refusal(tenant, growth, beside=total - growth)
            if refusal is not None:
                return refusal
        return None

    def refusal(self, tenant: str, growth: int = 1, what: str = "", beside: int = 0) -> Rejected | None:
        """Return a rejection if the tenant cannot grow by ``growth``, or None. A growth of 0 or less always fits."""
        if growth <= 0 or self.fits(tenant, growth, beside):
            return None
        return self._capacity_refusal(tenant, growth, what or self.what)

    def reject_at(self, most: int, what: str = "") -> Rejected:
        """Return the rejection for an amount that derives from the cluster's limit."""
        return reject_at_capacity(self.reason, what or self.what, self.limit_name, most)

    def _capacity_refusal(self, tenant: str, growth: int, what: str) -> Rejected:
        """Blame the tenant's own quota if that is exceeded, and otherwise the cluster's limit and its largest user."""
        name = self.limit_name
        limit = self.limit
        used = self.used.get(tenant, 0)
        quota = self._tenants.quota(tenant, self.kind)
        message = f"{what}: the limit {name} of {limit} is reached"
        facts = [("limit", name), ("limit_value", str(limit))]
        if self.exceeds_quota(tenant, growth):
            message = f"{what}: tenant {tenant} uses {used} of its share of {quota} {self.kind}"
            facts = [("limit", f"share of {self.kind}"), ("limit_value", str(quota))]
        elif self._tenants.fairness_enabled and self.used:
            largest_user = self.largest_user()
            message += (
                f"; tenant {tenant} uses {used} of it, and tenant {largest_user} the most, {self.used[largest_user]}"
            )
            facts += [("most_used_by", largest_user), ("most_used", str(self.used[largest_user]))]
        if self._tenants.fairness_enabled:
            facts += [("tenant", tenant), ("used", str(used))]
        return Rejected(reason=self.reason, message=message, facts=tuple(facts), retry_delay_ms=FULL_RETRY_DELAY_MS)

    def largest_user(self) -> str:
        """Return the tenant that uses the most."""
        return max(self.used, key=lambda tenant: (self.used[tenant], tenant))


def _add(amounts: dict[str, int], tenant: str, change: int) -> None:
    if amount := amounts.get(tenant, 0) + change:
        amounts[tenant] = amount
    else:
        amounts.pop(tenant, None)


class Tenants(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.quotas = {row.tenant: row for row in context.stored.rows(QUOTAS)}
        # For each tenant: the sequence number and cluster time of its last run start.
        ranks = context.stored.value(RANKS)
        self._ranks = {tenant: (number, at_ms) for number, (tenant, at_ms) in enumerate(ranks, 1)}
        self._last_rank = len(self._ranks)
        # Derived: each part reports its own usage to these counters.
        self.usage = {kind: Usage(self, kind) for kind in KINDS}
        self.overdraft_part = 0  # only within ``overdraw``
        self._update_event_quotas()

    def handlers(self) -> Handlers:
        return {SetQuotas: self.set_quotas}

    def collect_state(self) -> Saved:
        return {
            QUOTAS: list(self.quotas.values()),
            RANKS: [(tenant, at_ms) for tenant, (_, at_ms) in self._ranks.items()],
        }

    @property
    def limits(self) -> Limits:
        return self._context.limits

    @property
    def has_long_histories(self) -> bool:
        return self._context.has(Feature.LONG_HISTORIES)

    @property
    def history_gives_way(self) -> bool:
        return self._context.has(Feature.HISTORY_GIVES_WAY)

    @property
    def fairness_enabled(self) -> bool:
        """True if small tenants have a capacity reserve and tenants start runs round-robin."""
        return self._context.has(Feature.QUOTAS)

    def overdraw(self, part: int, action: Callable[[], T]) -> T:
        """Call ``action`` while each limit and quota is larger by itself divided by ``part``."""
        self.overdraft_part = part
        result = action()
        self.overdraft_part = 0
        return result

    def set_quotas(self, command: SetQuotas) -> Done:
        """Set a tenant's quotas. An empty list returns the tenant to the default quotas."""
        self.quotas.pop(command.tenant, None)
        if command.most:
            self.quotas[command.tenant] = Quotas(
                tenant=command.tenant,
                most=command.most,
                actor=command.actor,
                reason=command.reason,
                wall_ms=self._context.stamp.wall_ms,
            )
        self._update_event_quotas()
        for usage in self.usage.values():
            for tenant in usage.used:
                usage.check_quota(tenant)
        return Done(revision=self._context.revision)

    def _update_event_quotas(self) -> None:
        self._context.history.quotas = {tenant: self.quota(tenant, EVENTS) for tenant in self.quotas}

    def quota(self, tenant: str, kind: str) -> int | None:
        """Return a tenant's quota for a kind of resource, or None if it has none."""
        built_in = BUILT_IN_QUOTAS.get(kind)
        if not self.quotas:
            return built_in
        # Tenant "" holds the defaults. A tenant's own quotas replace them as a whole, not kind by kind.
        quotas = self.quotas.get(tenant) or self.quotas.get("")
        if quotas is not None:
            for name, most in quotas.most:
                if name == kind:
                    return most
        return built_in

    # ---- ranks ---------------------------------------------------------------------------------------------------

    def rank(self, tenant: str) -> int:
        """Return a tenant's position in the order in which tenants start runs. The lowest position goes next.

        The position is 0 if no recent start of the tenant is stored.
        """
        position, _ = self._ranks.get(tenant, (0, 0))
        return position

    def has_been_quiet(self, tenant: str) -> bool:
        """Return whether the tenant has started no run for ``QUIET_MS``, and so may use the start rate's reserve."""
        if tenant not in self._ranks:
            return True
        _, started_ms = self._ranks[tenant]
        return started_ms + QUIET_MS <= self._context.now_ms

    def record_start(self, tenant: str) -> None:
        """Move a tenant that has started a run to the end of the rotation."""
        if not self.fairness_enabled:
            return
        self._ranks.pop(tenant, None)
        self._last_rank += 1
        self._ranks[tenant] = (self._last_rank, self._context.now_ms)
        if not self._context.has(Feature.PROMPT_STARTS):
            self.remove_expired(is_tick=False)

    def remove_expired(self, *, is_tick: bool) -> None:
        """Forget the oldest starts. That moves their tenants to the front, so it must not happen while assigning."""
        while len(self._ranks) > RANKS_MAX:
            del self._ranks[next(iter(self._ranks))]
