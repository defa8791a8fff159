"""The commands for shared limits."""

from __future__ import annotations

from typing import Annotated, Self

from msgspec.structs import replace

from sidecar.core.kernel import field_bounds as bounds
from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.field_bounds import Actor, Bound, Name, ReasonText, Tenant
from sidecar.core.kernel.levels import Feature, Since


class SetSharedLimit(Command, frozen=True, tag=90):
    """Create or change a shared limit (see shared_limits.py). Setting all maximums to 0 removes the limit."""

    LEVEL = Feature.SHARED_LIMITS
    REQUIRED = ("name", "actor")

    tenant: Tenant
    name: Name
    actor: Actor
    runs_max: Annotated[int, Bound(0, bounds.COUNT_MAX)] = 0
    starts_max: Annotated[int, Bound(0, bounds.COUNT_MAX)] = 0
    requests_max: Annotated[int, Bound(0, bounds.COUNT_MAX)] = 0
    tokens_max: Annotated[int, Bound(0, bounds.COUNT_MAX)] = 0
    # The file that defines the limit.
    source: Name = ""
    reason: ReasonText = ""
    # For a fleet limit, the tenants whose HTTP 429 responses pause the limit for all tenants. "*" means every tenant.
    trusted: tuple[str, ...] = ()

    def problem(self) -> str | None:
        valid = len(self.trusted) <= bounds.TRUSTED_MAX and all(
            bounds.fits(each, 1, bounds.TENANT_BYTES_MAX) for each in self.trusted
        )
        return None if valid else f"trusted must be at most {bounds.TRUSTED_MAX} tenants"


class TakeFromLimit(Command, frozen=True, tag=92):
    """Take requests and model tokens from a shared limit, queueing for up to ``wait_max_ms`` (see limit_queues.py)."""

    LEVEL = Feature.SHARED_LIMITS
    REQUIRED = ("tenant", "name", "request")

    tenant: Tenant
    name: Name
    # The request id, equal to ``RequestKey.name``.
    request: Name
    requests: Annotated[int, Bound(0, bounds.COUNT_MAX)]
    tokens: Annotated[int, Bound(0, bounds.COUNT_MAX)]
    # A retry has less time left to wait, so it may have a smaller value here and still count as the same request.
    wait_max_ms: Annotated[int, Bound(0, bounds.WAIT_MAX_MS)]
    priority: Annotated[int, Bound(bounds.PRIORITY_MIN, bounds.PRIORITY_MAX)] = 0
    # The run that makes the request, if any. While that run exists, its job's priority is used instead of ``priority``.
    run: Name = ""
    # The first try could wait long enough to be spaced. Otherwise requests that time out together would pass together.
    stays_spaced: Annotated[bool, Since(Feature.EVEN_REQUESTS)] = False

    def normalized(self) -> Self:
        return replace(self, wait_max_ms=0, stays_spaced=False)


class LeaveLimit(Command, frozen=True, tag=110):
    """Remove a request from the queue of a shared limit, if it is still waiting."""

    LEVEL = Feature.SHARED_LIMITS
    REPEATABLE = True

    tenant: Tenant
    request: Name


class HoldSharedLimit(Command, frozen=True, tag=91):
    """Block all runs and requests that need a shared limit for ``for_ms``. A value of 0 lifts the hold."""

    LEVEL = Feature.SHARED_LIMITS
    REQUIRED = ("name", "held_by")

    tenant: Tenant
    name: Name
    for_ms: Annotated[int, Bound(0, bounds.HOLD_MAX_MS)]
    held_by: Actor
    # The operator who sets or lifts the hold. Empty when an agent reports an HTTP 429 response, because such reports
    # are too frequent for the audit log.
    actor: Actor = ""
    reason: ReasonText = ""
    # The caller's authenticated identity. A request without an actor has no audited author to take it from.
    identity: Annotated[ReasonText, Since(Feature.AUTHORS)] = ""

    def normalized(self) -> Self:
        return replace(self, held_by="", identity="")
