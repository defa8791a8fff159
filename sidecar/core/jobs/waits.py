"""The reasons why an occurrence must wait: a budget, an approval, or space. They are stored in the occurrence's row."""

from __future__ import annotations

from enum import IntEnum, unique
from typing import NamedTuple

import msgspec

from sidecar.core.jobs.reasons import Store
from sidecar.core.jobs.specification import Decision
from sidecar.core.kernel.costs import NOTHING, Cost
from sidecar.core.kernel.ordering import Key


@unique
class ApprovalCause(IntEnum):
    RUN = 1
    CHANGE = 2
    BUDGET = 3
    ACTION = 4


class ApprovalRequest(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """An open approval request. Its deadline is the occurrence's ``start_by_ms``."""

    approval: str  # The approval's id: "a" followed by the revision at which the approval was requested.
    cause: ApprovalCause
    text: str
    wall_ms: int
    otherwise: Decision
    # The hash and the creator of each approval link.
    links: tuple[tuple[bytes, str], ...] = ()

    @property
    def number(self) -> int:
        return int(self.approval[1:])


class Wait(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    budget: Key | None = None
    need: Cost = NOTHING
    # True if the budget is spent. False if enough is left, but other runs have reserved it.
    spent: bool = False
    question: ApprovalRequest | None = None

    @property
    def concerns_fleet(self) -> bool:
        if self.budget is None:
            return False
        tenant, _ = self.budget
        return not tenant


class Shortage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A write that a full store has rejected (runs/space_waits.py)."""

    store: Store
    size_bytes: int = 0
    since_ms: int = 0  # when the occurrence started to wait


class Waiter(NamedTuple):
    """An occurrence in the queue of a budget. The smallest resumes first."""

    negated_priority: int
    due_ms: int
    key: tuple[str, str, int, int]
    wait: Wait
