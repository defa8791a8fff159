"""The row of an action (actions.py)."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import replace

from sidecar.core.jobs.occurrence_rows import OccurrenceKey
from sidecar.core.jobs.waits import ApprovalRequest
from sidecar.core.kernel.levels import Feature, Since


class Action(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """An open request, or a decision if it has no ``question``. Only a rejection by a person has an ``actor``."""

    occurrence: OccurrenceKey
    key: str
    question: ApprovalRequest | None = None
    function: str = ""
    arguments: str = ""
    approved: bool = False
    actor: str = ""
    reason: str = ""
    effect: Annotated[str, Since(Feature.BOUND_APPROVALS)] = ""
    job_scope: Annotated[bool, Since(Feature.JOB_SCOPE)] = False

    @property
    def is_expired(self) -> bool:
        """True if the request was closed because nobody decided in time."""
        return self.question is None and not self.approved and not self.actor

    def closed(self) -> Action:
        """Return the action without its open request and arguments. It counts as expired until a decision is set."""
        # A request from before BOUND_APPROVALS names no effect, and must drop its function as older releases do.
        function = self.function if self.effect else ""
        return replace(self, question=None, function=function, arguments="")
