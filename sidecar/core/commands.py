"""All commands of the state machine, for the layers above it.

Each directory declares its own commands. kernel/commands.py has the rules for them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Self, Union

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
from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.field_bounds import Actor, ReasonText, Tenant
from sidecar.core.kernel.levels import Feature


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

    def names_by_tenant(self) -> dict[str, list[str]]:
        return {} if self.jobs is None else self.jobs.names_by_tenant()


def _tagged(base: type[Command]) -> list[type[Command]]:
    """Return the subclasses of ``base`` that have a tag, which are the ones that can be in the log."""
    found = []
    for kind in base.__subclasses__():
        if kind.__struct_config__.tag:
            found.append(kind)
        else:
            found += _tagged(kind)
    return found


# Decoding a request needs the union of all command classes.
if TYPE_CHECKING:
    AnyCommand = Command
else:
    AnyCommand = Union[*_tagged(Command)]
