"""The rows of workers and runs."""

from __future__ import annotations

from typing import Annotated, NamedTuple

import msgspec

from sidecar.core.jobs.occurrence_rows import Origin
from sidecar.core.jobs.reasons import EndCause
from sidecar.core.jobs.runs.commands import Call
from sidecar.core.jobs.waits import Shortage
from sidecar.core.kernel.allowances import NO_ALLOWANCE, Allowance, AllowanceChange
from sidecar.core.kernel.costs import NOTHING, Causes, Cost
from sidecar.core.kernel.levels import Feature, Since


class Worker(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """A session that serves jobs.

    ``assigned`` is the revision of its last assignment. Among equally busy workers, the lowest value gets the next run.
    """

    session: str
    tenant: str
    jobs: tuple[str, ...]
    slots: int
    assigned: int = 0
    plain_keys: Annotated[bool, Since(Feature.UNIQUE_KEYS)] = False
    follows_paths: Annotated[bool, Since(Feature.RECORDED_PATHS)] = False


class Run(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """One attempt at an occurrence. Its id is "r" followed by its fencing token."""

    run: str
    tenant: str
    job: str
    due_ms: int
    sequence: int
    origin: Origin
    session: str
    token: int
    attempt: int
    kill_epoch: int
    job_revision: int
    started_ms: int
    # The cluster time at which the run times out or, once it is interrupted, at which its grace period ends.
    deadline_ms: int
    timeout_ms: int
    # True if a polling session claimed the run. Such a run takes no slot.
    claimed: bool = False
    # Why the run was interrupted (``Why``), or empty if it was not.
    interrupt_cause: str = ""
    interrupt_reason: str = ""
    interrupt_switch: str = ""
    interrupted_ms: int = 0
    # True until an at-most-once run is sent to its holder. Before that, the work cannot have started.
    undelivered: Annotated[bool, Since(Feature.LOST_WORKERS)] = False
    # The names of the shared limits that the run counts against.
    limits: Annotated[tuple[str, ...], Since(Feature.SHARED_LIMITS)] = ()
    share: Annotated[Allowance, Since(Feature.BUDGETS)] = NO_ALLOWANCE
    # True if the run skipped an effect because it was in doubt, and the doubt has since been resolved. Another attempt
    # must then follow.
    skipped_effect: Annotated[bool, Since(Feature.EFFECTS)] = False
    change: Annotated[AllowanceChange, Since(Feature.LIVE_BUDGETS)] = AllowanceChange()
    # The job name or pattern under which the holder got the run (replica_health.py).
    handler: Annotated[str, Since(Feature.REPLICA_BACKOFF)] = ""
    # True if a second try of the claim has received this run (requests.py).
    grant_shared: Annotated[bool, Since(Feature.SHARED_GRANTS)] = False
    # The write that a full store has rejected, and whether the run may exceed the limits (space_waits.py).
    shortage: Annotated[Shortage | None, Since(Feature.SPACE_WAITS)] = None
    has_overdraft: Annotated[bool, Since(Feature.SPACE_WAITS)] = False

    @property
    def allowance(self) -> Cost:
        """The total that the holder may spend. After a change of the budgets, it can be less than what is reserved."""
        return self.share.granted if self.change.allowed is None else self.change.allowed


class RunEnd(NamedTuple):
    """The end of a run, with the cost that its holder has reported."""

    cause: EndCause
    acknowledged: bool  # False if the holder has not reported the end, so the work may still be running
    spent: Cost | None = None
    in_doubt: Cost = NOTHING
    causes: Causes = ()
    calls: tuple[Call, ...] = ()
