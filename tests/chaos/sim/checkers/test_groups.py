"""The checker of groups rejects histories that break their order, and accepts the exceptions that the rules name."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.sim import hunt
from chaos.sim.checkers.groups import GroupChecker
from chaos.sim.mutants import MUTANTS
from chaos.sim.profiles import Shape
from chaos.sim.world.world import World
from sidecar.core.commands import CancelOccurrence, FailRun, TriggerJob
from sidecar.core.kernel.events import Event, Kind

BY: dict[str, Any] = {"tenant": "t", "actor": "a", "reason": "r"}


class History:
    """The log of a job with the triggers 1, 2 and 3 in one group, and 4 in another. The wall clock runs backwards."""

    def __init__(self) -> None:
        self._world = World(0, Shape())
        self._token = 0
        self.checker = GroupChecker(self._world)
        for number, group in enumerate(("ann", "ann", "ann", "bob"), 1):
            created = self.event(Kind.OCCURRENCE_CREATED, number, cause="trigger")
            self.apply(created, command=TriggerJob(name="j", group=group, **BY))

    @property
    def violations(self) -> list[str]:
        return list(self._world.checkers.violations)

    def event(self, kind: Kind, number: int, **fields: Any) -> Event:
        return Event(0, kind, "t", "j", 0, 0, due_ms=10 - number, sequence=number, **fields)

    def apply(self, *events: Event, command: object = None) -> None:
        self.checker.on_apply("n1", command, events)

    def start(self, number: int, token: int = 0) -> None:
        self._token = token or self._token + 1
        self.apply(self.event(Kind.RUN_ASSIGNED, number, run="r", token=self._token))

    def end(self, number: int, cause: str, reason: str = "", command: object = None) -> None:
        run = self.event(Kind.RUN_ENDED, number, run="r", cause=cause)
        self.apply(run, self.event(Kind.OCCURRENCE_ENDED, number, cause=cause, reason=reason), command=command)

    def retry(self, number: int) -> None:
        self.apply(self.event(Kind.OCCURRENCE_RESOLVED, number, cause="retry"))


def report(**fields: Any) -> FailRun:
    return FailRun(tenant="t", session="s", run="r", token=1, error="e", **fields)


CANCEL = CancelOccurrence(job="j", due_ms=9, sequence=1, **BY)


@pytest.mark.parametrize(
    ("cause", "reason", "command", "violations"),
    [
        ("succeeded", "", None, []),
        ("failed", "not retryable", report(retryable=False), []),
        ("cancelled", "cancelled", CANCEL, []),
        ("failed", "not retryable", report(retryable=False, stops_group=True), ["group-order"]),
        ("failed", "attempts used up", report(retryable=True), ["group-order"]),
        ("cancelled", "killed", None, ["group-order"]),
        ("cancelled", "cancelled", None, ["group-order"]),
        ("unknown", "cancelled: no acknowledgement", CANCEL, ["group-order"]),
    ],
)
def test_only_a_decision_lets_a_group_go_on(cause: str, reason: str, command: object, violations: list[str]) -> None:
    history = History()
    history.start(1)
    history.end(1, cause, reason, command)
    history.start(2)
    assert history.violations == violations


def test_only_other_groups_run_in_parallel() -> None:
    history = History()
    history.start(1)
    history.start(4)
    assert history.violations == []
    history.start(2)
    assert history.violations == ["group-overlap", "group-order"]


@pytest.mark.parametrize(("order", "violations"), [((2, 1, 3), []), ((1,), ["group-order"]), ((2, 3), ["group-order"])])
def test_retried_occurrence_goes_right_after_the_active_one(order: tuple[int, ...], violations: list[str]) -> None:
    history = History()
    history.start(1)
    history.end(1, "failed", "not retryable", report(retryable=False))
    history.start(2)
    history.apply(history.event(Kind.RUN_ENDED, 2, run="r", cause="failed"))
    history.retry(1)
    for number in order:
        history.start(number)
        history.end(number, "succeeded")
    assert history.violations == violations


@pytest.mark.parametrize(
    ("number", "token", "violations"), [(1, 6, []), (2, 6, ["group-order"]), (1, 5, ["group-token"])]
)
def test_order_and_tokens_outlast_a_restore(number: int, token: int, violations: list[str]) -> None:
    history = History()
    backup = dict(history.checker.members)
    history.start(1, token=5)
    history.end(1, "succeeded")
    history.checker.on_restore(backup)
    history.retry(2)
    history.retry(1)
    history.start(number, token)
    assert history.violations == violations


@pytest.mark.sim
@pytest.mark.parametrize("name", [name for name, mutant in MUTANTS.items() if "jobs-groups" in mutant.profiles])
def test_mutant_of_groups_is_caught(name: str) -> None:
    assert hunt.hunt(name).kind
