"""Quotas on the long-lived streams that tenants hold at one node: watches and lease observers.

Each node counts its own streams. The rules are those of the replicated resources (tenants.py): a tenant never
exceeds its quota, and small tenants may use a reserve when another tenant has filled the node's limit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection

from sidecar.core.coordination.tenants import RESERVE_PART, WATCHES, fits_reserve


def with_reserve(limit: int) -> int:
    return limit + limit // RESERVE_PART


class StreamsFullError(Exception):
    """A stream would exceed the tenant's quota or the node's limit, whose value is ``limit``."""

    def __init__(self, message: str, limit: int) -> None:
        super().__init__(message)
        self.limit = limit


class StreamQuota:
    """The open streams of one kind. ``quota_of(tenant, kind)`` returns a tenant's quota, or None if it has none."""

    def __init__(self, kind: str, limit: int, quota_of: Callable[[str, str], int | None]) -> None:
        self.kind = kind
        self.limit = limit
        self._quota_of = quota_of
        self.total = 0
        self._used: Counter[frozenset[str]] = Counter()

    def used(self, tenant: str) -> int:
        return self._used[frozenset((tenant,))]

    def most(self, tenant: str) -> int:
        """Return the tenant's quota or the node's limit, whichever is lower."""
        quota = self._quota_of(tenant, self.kind)
        return self.limit if quota is None else min(quota, self.limit)

    def acquire(self, tenants: Collection[str], *, is_urgent: bool = False) -> None:
        """Count a new stream over ``tenants``, or raise StreamsFullError. An urgent one may use the whole reserve.

        Streams over several tenants are counted apart and have no quota, so that a tenant at its quota cannot block
        the fleet's operators.
        """
        owner = frozenset(tenants)
        used = self._used.get(owner, 0)
        if len(owner) == 1:
            (tenant,) = owner
            quota = self._quota_of(tenant, self.kind)
            if quota is not None and used >= quota:
                message = f"tenant {tenant} uses {used} of its quota of {quota} {self.kind} at this node"
                raise StreamsFullError(
                    f"{message}. Close some, or raise the quota: see `tenure tenant share --help`", quota
                )
        limit = with_reserve(self.limit) if is_urgent else self.limit
        if self.total >= limit and not fits_reserve(self.limit, self.total + 1, used + 1):
            message = f"this node has reached its limit of {self.limit} {self.kind}, and your tenant uses {used}"
            setting = "watchers_max" if self.kind == WATCHES else "rpcs_max"
            raise StreamsFullError(f"{message}. Close some, use another node, or raise {setting}", self.limit)
        self._used[owner] = used + 1
        self.total += 1

    def release(self, tenants: Collection[str]) -> None:
        owner = frozenset(tenants)
        self.total -= 1
        self._used[owner] -= 1
        if not self._used[owner]:
            del self._used[owner]
