"""All commands of the state machine, for the layers above it, and the request that carries one through the log.

Each directory declares its own commands. kernel/commands.py has the rules for them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Self, Union

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.commands import *
from sidecar.core.extensions.access.commands import *
from sidecar.core.extensions.approvals.commands import *
from sidecar.core.extensions.budgets.commands import *
from sidecar.core.extensions.budgets.commands import SetBudget
from sidecar.core.extensions.notifications.commands import *
from sidecar.core.jobs.commands import *
from sidecar.core.jobs.commands import ApplyJobs, RollbackJob
from sidecar.core.jobs.limits.commands import *
from sidecar.core.jobs.limits.commands import SetSharedLimit
from sidecar.core.jobs.runs.commands import *
from sidecar.core.kernel import field_bounds as bounds
from sidecar.core.kernel.commands import *
from sidecar.core.kernel.commands import Command, RequestKey
from sidecar.core.kernel.field_bounds import Actor, ReasonText, Tenant
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.levels import Feature, Since


class ApplyFile(Command, frozen=True, tag=111):
    """Apply the limits, budgets and jobs of a file atomically. ``tenant``, ``actor`` and ``reason`` are audited."""

    LEVEL = Feature.ATOMIC_FILES
    REQUIRED = ("actor",)

    tenant: Tenant
    actor: Actor
    reason: ReasonText = ""
    limits: tuple[SetSharedLimit, ...] = ()
    budgets: tuple[SetBudget, ...] = ()  # A parent budget must come before the budgets that refer to it.
    jobs: ApplyJobs | RollbackJob | None = None

    def normalized(self) -> Self:
        jobs = self.jobs.normalized() if self.jobs else None
        return replace(self, budgets=tuple(each.normalized() for each in self.budgets), jobs=jobs)

    def problem(self) -> str | None:
        if len(self.limits) + len(self.budgets) > bounds.APPLY_JOBS_MAX or not all(each.spec for each in self.budgets):
            return f"limits and budgets must be at most {bounds.APPLY_JOBS_MAX}, and each budget needs a spec"
        parts: list[Command] = [*self.limits, *self.budgets]
        if self.jobs is not None:
            parts.append(self.jobs)
        for part in parts:
            if found := part.out_of_bounds(self.LEVEL):
                return found
            if found := part.problem():
                return found
        return None


def _tagged(base: type[Command]) -> list[type[Command]]:
    """Return the subclasses of ``base`` that have a tag, which are the ones that can be in the log."""
    found = []
    for kind in base.__subclasses__():
        if kind.__struct_config__.tag:
            found.append(kind)
        else:
            found += _tagged(kind)
    return found


# The decoder of the log needs the union of all command classes.
if TYPE_CHECKING:
    AnyCommand = Command
else:
    AnyCommand = Union[*_tagged(Command)]


def _is_valid_key(key: RequestKey) -> bool:
    if not bounds.fits(key.tenant, 0, bounds.TENANT_BYTES_MAX):
        return False
    if not bounds.fits(key.origin, 0, bounds.NAME_BYTES_MAX):
        return False
    if key.name:
        return bounds.fits(key.name, 1, bounds.REQUEST_ID_BYTES_MAX)
    return bool(key.origin)  # An operation on a stream has a session instead of a name.


class Request(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A command, together with its deduplication key, deadline and author."""

    command: AnyCommand
    # None if applying the command twice is harmless, as for ticks, renewals, attach, detach and cancelled waits.
    key: RequestKey | None = None
    # The caller's deadline in cluster time, or 0 for none. After the deadline, the command is not applied.
    not_after_ms: int = 0
    # The author, if the change goes into the audit log. It is ignored when a retry is compared with the original.
    by: Annotated[Author | None, Since(Feature.ACCESS_CONTROL)] = None

    def problem(self, level: int) -> str | None:
        """Return the reason why the request is out of bounds at a feature level, or None if it is valid."""
        if found := self.command.out_of_bounds(level):
            return found
        if self.key is not None and not _is_valid_key(self.key):
            return f"the request id must be 1 to {bounds.REQUEST_ID_BYTES_MAX} bytes of UTF-8"
        if self.by is not None:
            texts = (self.by.identity, self.by.address, self.by.call, self.by.object)
            if not all(bounds.fits(text, 0, bounds.REASON_BYTES_MAX) for text in texts):
                return f"who asks must be told in at most {bounds.REASON_BYTES_MAX} bytes of UTF-8 each"
        return self.command.problem()
