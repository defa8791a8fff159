"""Each verdict of the overload scenario can fail, and fails alone."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from msgspec.structs import replace

from chaos.live.overload.checker import exit_status, find_doubts, find_violations
from chaos.live.overload.figures import Figures, Leader
from tests.chaos.live.overload.samples import CALM, EXCESS, PASSED, with_flood

TIMEOUTS = {"OperationTimeout (CLIENT_TIMEOUT)": 2}
VIOLATIONS = [
    ("session-lost", replace(PASSED, sessions_lost=1)),
    ("leader-deposed", replace(PASSED, leader=Leader(deposed=1))),
    ("leader-silent", replace(PASSED, leader=Leader(pause_s=5.1))),
    ("run-restarted", replace(PASSED, runs_restarted=1)),
    ("run-missing", replace(PASSED, runs_started=15)),
    ("not-calm", replace(PASSED, calm_after_s=None)),
    ("not-calm", replace(PASSED, calm_after_s=15.1)),
    ("low-goodput", with_flood(excess=replace(EXCESS, per_s=80))),
    ("unknown-outcome", with_flood(excess=replace(EXCESS, unknown=TIMEOUTS), stored=1_802)),
    ("unknown-outcome", with_flood(calm=replace(CALM, unknown=TIMEOUTS))),
    ("no-delay", with_flood(excess=replace(EXCESS, failed={"Overloaded (OVERLOADED)": 1}))),
    ("wrong-outcome", with_flood(stored=1_799)),
    ("wrong-outcome", with_flood(stored=1_801)),
]
DOUBTS = [
    ("no-headroom", replace(PASSED, cpu_before=0.91)),
    ("long-outage", replace(PASSED, outage_s=7.6)),
    ("no-overload", with_flood(cpu=0.69)),
    ("no-calm-rate", with_flood(calm=replace(CALM, per_s=0))),
]


def kinds(findings: Iterable[str]) -> list[str]:
    return [each.partition(":")[0] for each in findings]


def test_figures_at_their_limits_pass() -> None:
    assert exit_status([PASSED, replace(PASSED, flood=None), with_flood(stored=None)]) == 0


@pytest.mark.parametrize(("kind", "figures"), VIOLATIONS, ids=[kind for kind, _ in VIOLATIONS])
def test_each_violation_fails_the_run(kind: str, figures: Figures) -> None:
    assert kinds(find_violations(figures)) == [kind]
    assert exit_status([PASSED, figures]) == 1


@pytest.mark.parametrize(("kind", "figures"), DOUBTS, ids=[kind for kind, _ in DOUBTS])
def test_each_doubt_makes_the_run_inconclusive(kind: str, figures: Figures) -> None:
    assert kinds(find_doubts(figures)) == [kind]
    assert exit_status([PASSED, figures]) == 3


def test_doubt_does_not_hide_a_violation() -> None:
    assert exit_status([replace(PASSED, cpu_before=1, sessions_lost=1)]) == 1


def test_run_without_phases_does_not_pass() -> None:
    assert exit_status([]) == 3
