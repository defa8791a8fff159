"""The interfaces through which extensions attach to jobs.

Jobs ask ``StartChecks`` before they start work, and report to every ``JobListener`` what has happened. Changes of a
job pass through ``ChangeReview`` (jobs.py). The hooks of ``Part`` are the only other way to attach.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence

from sidecar.core.jobs.bundles import Bundle
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceKey
from sidecar.core.jobs.reasons import Waiting
from sidecar.core.jobs.runs.commands import ActionRequest
from sidecar.core.jobs.runs.rows import Run, RunEnd
from sidecar.core.jobs.waits import Wait
from sidecar.core.kernel.allowances import Allowance
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Rejected
from sidecar.core.kernel.snapshot import Saved


class StartChecks(ABC):
    """The conditions that extensions put on a start. No method has a default, so none can be skipped by accident."""

    @abstractmethod
    def review(self, row: Occurrence, job: Job) -> None:
        """Set a new or changed occurrence aside, if it needs a decision before it may run."""

    @abstractmethod
    def on_review_timeout(self, row: Occurrence) -> None:
        """Decide about an occurrence that nobody has decided about in time."""

    @abstractmethod
    def undecided(self, row: Occurrence, requests: Iterable[ActionRequest]) -> list[ActionRequest]:
        """Return those of a run's requests that still need a decision."""

    @abstractmethod
    def ask(self, row: Occurrence, job: Job, requests: list[ActionRequest]) -> str:
        """Set the occurrence aside until these requests are decided. Return why that is impossible, or ""."""

    @abstractmethod
    def approved_effects(self, row: Occurrence) -> list[str]:
        """Return the record keys of the effects that a person has approved for the occurrence."""

    @abstractmethod
    def is_only_rejected(self, row: Occurrence) -> bool:
        """Return whether a person's rejection of a call is all that has failed the occurrence's last attempt."""

    @abstractmethod
    def find_claim(self, row: Occurrence, key: str) -> Rejected | None:
        """Return a rejection if another occurrence's request keeps this one from an effect with job scope."""

    @abstractmethod
    def admit(self, row: Occurrence, job: Job) -> Allowance | None:
        """Return what the new run may spend. Return None if the occurrence was set aside or has ended instead."""

    @abstractmethod
    def waits_for(self, tenant: str, wait: Wait) -> Waiting:
        """Return why an occurrence is set aside."""

    @abstractmethod
    def is_over_cap(self, row: Occurrence, job: Job) -> bool:
        """Return whether the occurrence has spent so much that no further attempt may start."""


def start_checks(context: Context) -> StartChecks:
    """Return the part that implements ``StartChecks``. It is constructed late, so no constructor can call this."""
    return context.part(StartChecks)  # type: ignore[type-abstract]


class JobListener(Part):
    """A part that follows jobs, occurrences and runs. It overrides the methods that concern it."""

    def on_job_changed(self, job: Job) -> None: ...
    def on_job_paused(self, job: Job, reason: str) -> None: ...  # automatically, after too many failures
    def on_job_removed(self, key: Key) -> None: ...
    def on_schedule_failed(self, job: Job) -> None: ...  # the leader cannot compute the due times
    def on_schedule_ahead(self, job: Job) -> None: ...  # a wrong clock has settled the coming due times
    def on_occurrence_queued(self, job: Job, row: Occurrence) -> None: ...
    def on_occurrence_ended(self, row: Occurrence) -> None: ...
    def on_occurrence_resolved(self, row: Occurrence) -> None: ...  # an unknown outcome has become a known one
    def on_occurrence_removed(self, key: OccurrenceKey) -> None: ...  # from the history
    def on_run_started(self, run: Run) -> None: ...
    def on_run_ended(self, run: Run, end: RunEnd) -> None: ...  # the occurrence is updated afterwards

    def take_out(self, rows: Sequence[Occurrence]) -> Saved:
        """Remove and return the part's rows for these occurrences, which are about to be sealed (sealing.py)."""
        return {}

    def put_back(self, bundle: Bundle) -> None:
        """Store those rows again. Their occurrences are back in the table."""
