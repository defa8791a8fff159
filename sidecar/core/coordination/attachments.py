"""Every call from sessions, switches and records to the parts that are attached above them, such as jobs.

No method has a default, so wiring that forgets one cannot be constructed. Apart from these calls, attached parts take
part in an apply only through their own commands and deadlines, and through the hooks of ``Part``.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import Protocol

from sidecar.core.coordination.commands import BeginRecord, ResolveRecord, SetSwitch
from sidecar.core.coordination.record_rows import Record
from sidecar.core.coordination.sessions import Session
from sidecar.core.coordination.switches import Switch
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.results import Done, RecordBegun, Rejected, RunClaimed


class Attachments(Protocol):
    # ---- the steps of an apply -----------------------------------------------------------------------------------

    @abstractmethod
    def on_answered(self) -> None:
        """React to the request and its deadlines, before the parts' ``after_request`` hooks run."""

    @abstractmethod
    def finish_apply(self) -> None:
        """Start the work that can start now. This is the last step."""

    @abstractmethod
    def on_claim_repeated(self, claimed: RunClaimed) -> None:
        """Note that a retry has received this cached result too."""

    @abstractmethod
    def on_level_raised(self, before: int) -> None:
        """Migrate the attached rows from the level ``before``. Those of coordination are migrated afterwards."""

    @abstractmethod
    def on_restored(self) -> None:
        """Hold the work that may have run after the backup was taken. The sessions end afterwards."""

    # ---- sessions ------------------------------------------------------------------------------------------------

    @abstractmethod
    def on_session_attached(self, session: str) -> None: ...

    @abstractmethod
    def on_session_expiring(self, row: Session) -> None:
        """Observe an expiry while the session still holds everything."""

    @abstractmethod
    def on_nodes_returned(self, nodes: list[str]) -> None: ...

    # ---- switches ------------------------------------------------------------------------------------------------

    @abstractmethod
    def has_job(self, key: Key) -> bool: ...

    @abstractmethod
    def has_jobs(self) -> bool: ...

    @abstractmethod
    def count_runs(self, scope: Key) -> int: ...

    @abstractmethod
    def check_job_switch(self, command: SetSwitch, by: Author | None) -> Rejected | None:
        """Return a rejection if the author may not stop the job that the switch names."""

    @abstractmethod
    def stop_work(self, row: Switch) -> None: ...

    @abstractmethod
    def resume_work(self, row: Switch) -> None: ...

    # ---- records that are the effects of a run -------------------------------------------------------------------

    @abstractmethod
    def begin_effect(self, command: BeginRecord) -> RecordBegun | Rejected | None:
        """Begin the record if it is an effect. Return None for a plain key."""

    @abstractmethod
    def resolve_effect(self, command: ResolveRecord, before: Record) -> Done | Rejected: ...

    @abstractmethod
    def on_effect_reported(self, before: Record) -> None:
        """React to the outcome that an effect's owner has reported. ``before`` is the record until then."""
