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
        return replace(self, budgets=tuple(each.normalized() for each in self.budgets))

    def problem(self) -> str | None:
        if len(self.limits) + len(self.budgets) > bounds.APPLY_JOBS_MAX or not all(each.spec for each in self.budgets):
            return f"limits and budgets must be at most {bounds.APPLY_JOBS_MAX}, and each budget needs a spec"
        parts: list[Command | None] = [*self.limits, *self.budgets, self.jobs]
        return next(filter(None, (each.out_of_bounds(self.LEVEL) or each.problem() for each in parts if each)), None)


def _tagged(base: type[Command]) -> list[type[Command]]:
    """Return the subclasses of ``base`` that have a tag, which are the ones that can be in the log."""
    return [
        found for kind in base.__subclasses__() for found in ([kind] if kind.__struct_config__.tag else _tagged(kind))
    ]


# The decoder of the log needs the union of all command classes.
if TYPE_CHECKING:
    AnyCommand = Command
else:
    AnyCommand = Union[*_tagged(Command)]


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
        key = self.key
        by = self.by
        if key is not None and not (
            bounds.fits(key.tenant, 0, bounds.TENANT_BYTES_MAX)
            and bounds.fits(key.origin, 0, bounds.NAME_BYTES_MAX)
            and (bounds.fits(key.name, 1, bounds.REQUEST_ID_BYTES_MAX) if key.name else key.origin)
        ):
            return f"the request id must be 1 to {bounds.REQUEST_ID_BYTES_MAX} bytes of UTF-8"
        texts = () if by is None else (by.identity, by.address, by.call, by.object)
        if not all(bounds.fits(text, 0, bounds.REASON_BYTES_MAX) for text in texts):
            return f"who asks must be told in at most {bounds.REASON_BYTES_MAX} bytes of UTF-8 each"
        return self.command.problem()
