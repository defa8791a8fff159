"""The seams of jobs: the places at which today's code calls an older release's rule. legacy/ implements them.

A reader of today's rules can skip every call of an ``_old_*`` attribute. None of them changes anything in a cluster
whose nodes, clients and data all come from this release.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceRef
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.results import Rejected


class OldKeys(ABC):
    """The older formats of idempotency keys. If an occurrence's keys changed, its effects would happen again.

    This seam is used at every feature level, because clients and occurrences outlive an upgrade.
    """

    @abstractmethod
    def key_of(self, row: OccurrenceRef) -> str:
        """Return the occurrence's key in the format that lacks the cluster's name."""

    @abstractmethod
    def mark_backfill(self, row: Occurrence) -> Occurrence:
        """Return a new backfill, with ``slash_keys`` if another occurrence of its due time has them."""

    @abstractmethod
    def mark_start(self, row: Occurrence, session: str, *, claimed: bool) -> Occurrence:
        """Return an occurrence that is about to start, with ``slash_keys`` if an older client may have to run it."""

    @abstractmethod
    def would_change_keys(self, row: Occurrence, session: str) -> bool:
        """Return whether the session's client cannot form the effect keys that earlier attempts have used."""


class OldHistory(ABC):
    """The removal of finished occurrences, while the cluster lacks HISTORY_BY_OUTCOME."""

    @abstractmethod
    def trim(self, key: Key) -> None:
        """Remove the job's rows that exceed its ``history_count``."""

    @abstractmethod
    def evict_for_one(self) -> bool:
        """Evict rows until one new row fits, and return whether it does."""

    @abstractmethod
    def reserve(self, tenant: str, count: int, size: int) -> Rejected | None:
        """Free capacity for the rows and payloads of a trigger or a backfill. Return a rejection if they do not fit."""


class OldEviction(ABC):
    """The eviction of history by the command that needs its capacity, while the cluster lacks HISTORY_GIVES_WAY."""

    @abstractmethod
    def evict_for(self, tenant: str, count: int) -> bool:
        """Evict history rows until ``count`` new rows fit, and return whether they do."""

    @abstractmethod
    def check_rows(self, tenant: str, count: int) -> Rejected | None:
        """Return a rejection if ``evict_for`` would find no space for the rows, but evict nothing."""

    @abstractmethod
    def drop_results(self, tenant: str, growth: int) -> None:
        """Drop large results and retry inputs, oldest first, until ``growth`` bytes fit."""


class OldEvidence(ABC):
    """The knowledge about past due times, while the cluster lacks SAFE_REPEATS and so records no forgotten ones."""

    @abstractmethod
    def with_assumed_mark(self, row: Occurrence) -> Occurrence:
        """Return the row, marked as forgotten unless it proves that a new start repeats no recorded work."""
