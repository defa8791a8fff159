"""The wiring of a coordinator to which nothing is attached. A sidecar always uses core/wiring.py instead."""

from __future__ import annotations

from types import NoneType

from sidecar.core.coordination.commands import BeginRecord, ResolveRecord, SetSwitch
from sidecar.core.coordination.record_rows import Record
from sidecar.core.coordination.records import Records
from sidecar.core.coordination.sessions import Session
from sidecar.core.coordination.switches import Switch
from sidecar.core.coordinator.wiring import CoordinatorWiring
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Done, Rejected, RunClaimed
from sidecar.core.kernel.snapshot import Saved, Table, Value


class Vacancies(Part):
    """Fills the places that the tables and values of attached parts have in a snapshot, which must have no gaps."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        declared = [*context.collect_state(), *(each for part in context.parts(Part) for each in part.collect_state())]
        tables = [each.place for each in declared if isinstance(each, Table)]
        values = [each.place for each in declared if isinstance(each, Value)]
        self._empty: Saved = {
            **{Table(place, list[None]): [] for place in range(max(tables)) if place not in tables},
            **{Value(place, NoneType, None): None for place in range(max(values)) if place not in values},
        }

    def collect_state(self) -> Saved:
        return self._empty


class Standalone(CoordinatorWiring):
    def on_answered(self) -> None: ...
    def finish_apply(self) -> None: ...
    def on_claim_repeated(self, claimed: RunClaimed) -> None: ...
    def on_level_raised(self, before: int) -> None: ...
    def on_restored(self) -> None: ...
    def on_session_attached(self, session: str) -> None: ...
    def on_session_expiring(self, row: Session) -> None: ...
    def on_nodes_returned(self, nodes: list[str]) -> None: ...
    def check_job_switch(self, command: SetSwitch, by: Author | None) -> None: ...
    def stop_work(self, row: Switch) -> None: ...
    def resume_work(self, row: Switch) -> None: ...
    def begin_effect(self, command: BeginRecord) -> None: ...
    def on_effect_reported(self, before: Record) -> None: ...

    def resolve_effect(self, command: ResolveRecord, before: Record) -> Done | Rejected:
        return self._context.part(Records).resolve(command)

    def has_job(self, key: Key) -> bool:
        return False

    def has_jobs(self) -> bool:
        return False

    def count_runs(self, scope: Key) -> int:
        return 0
