"""The checker of effects rejects bad histories, and excuses only what a restore has really erased."""

from __future__ import annotations

from typing import Any, cast

import pytest

from chaos.sim.checkers.effects import SCHEDULED, TRIGGERED, EffectsChecker, Work
from chaos.sim.profiles import Shape
from chaos.sim.world.world import World
from sidecar.core.commands import OpenSession, Request
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine


class History:
    """The log of one occurrence, whose first run starts at index 1."""

    def __init__(self, job: str = TRIGGERED) -> None:
        self._world = World(0, Shape())
        self._index = 0
        self.checker = EffectsChecker(self._world)
        self.work = Work(job, 1_000, 0)
        self.apply(Kind.RUN_ASSIGNED, run="r1")

    def apply(self, kind: Kind, **fields: Any) -> None:
        self._index += 1
        event = Event(self._index, kind, "t", self.work.job, 0, 0, due_ms=self.work.due_ms, **fields)
        batch = [(None, Request(command=OpenSession(tenant="t", suffix="s")), None, [event])]
        self.checker.on_apply("n1", self._index, cast(Any, batch), Machine())

    def succeed(self, effects: int = 2) -> None:
        for name in self.work.effects[:effects]:
            self.checker.receive("p1", "r1", name)
        self.apply(Kind.OCCURRENCE_ENDED, cause="succeeded")

    @property
    def violations(self) -> list[str]:
        return list(self._world.checkers.violations)


@pytest.mark.parametrize(("effects", "violations"), [(2, []), (1, ["effect-never"])])
def test_success_needs_every_effect(effects: int, violations: list[str]) -> None:
    history = History()
    history.succeed(effects)
    assert history.violations == violations


@pytest.mark.parametrize(("backup", "violations"), [(1, []), (2, ["ran-after-success"])])
def test_restore_excuses_a_run_but_no_effect(backup: int, violations: list[str]) -> None:
    history = History()
    history.succeed()
    history.checker.on_restore(backup)
    history.apply(Kind.RUN_ASSIGNED, run="r2")
    assert history.violations == violations
    history.checker.receive("p1", "r2", history.work.effects[0])
    assert history.violations == [*violations, "effect-twice"]


@pytest.mark.parametrize(("backup", "violations"), [(0, []), (1, ["step-twice"])])
def test_step_in_the_backup_is_paid_once(backup: int, violations: list[str]) -> None:
    history = History()
    history.checker.on_step_returned("r1", "mail")
    history.checker.on_restore(backup)
    history.apply(Kind.RUN_ASSIGNED, run="r2")
    history.checker.on_step_paid("p1", "r2", "mail")
    assert history.violations == violations


def test_run_of_lost_cluster_knows_its_steps() -> None:
    history = History()
    history.checker.on_step_returned("r1", "mail")
    history.checker.on_restore(0)
    history.checker.on_step_paid("p1", "r1", "mail")
    assert history.violations == ["step-twice"]


@pytest.mark.parametrize(
    ("job", "outcome", "reason", "is_dropped"),
    [
        (SCHEDULED, "failed", "", False),
        (SCHEDULED, "unknown", "timeout: no acknowledgement", False),
        (SCHEDULED, "unknown", "restored", True),
        (SCHEDULED, "cancelled", "", True),
        (TRIGGERED, "failed", "", True),
    ],
)
def test_accepted_work_must_not_vanish(job: str, outcome: str, reason: str, is_dropped: bool) -> None:
    history = History(job)
    history.apply(Kind.OCCURRENCE_RESOLVED, cause="retry")
    history.apply(Kind.OCCURRENCE_ENDED, cause=outcome, reason=reason)
    history.checker.check_end(held=[history.work])
    assert history.violations == []
    history.checker.check_end(held=[])
    assert history.violations == ["accepted-dropped"] * is_dropped
