"""Handlers that catch errors: the checker finds the faults of a release in them, and none on today's client."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from chaos.handlers.checker import HIDDEN, MIXED
from chaos.handlers.command import FORMS, Play, Variant, check, main
from chaos.handlers.in_memory import play_async, play_sync
from chaos.handlers.on_call import ATTEMPTS_MAX
from chaos.handlers.trees import Case, Each, Effect, Fallback, Nested, Poll, Step
from tests.chaos.handlers.test_strict import assert_guarantee

CARD = Effect(1, faults=("reject",))
SEND = Effect(4, verb="mail", takes_value=True)
BOTH_PATHS = "no undisturbed run sends this, held"
CATCHING_STEP = Nested(2, (Fallback((Effect(1, faults=("lose",)),), catches_all=True),))
SAMPLES = (Fallback((CARD,), (Step(2, identical=True),)), Step(3, identical=True), SEND)
INBOXES = Each((Step(1, faults=("reject",), victim="a", client="opaque"),), collects=True)
FAULTS = {
    "polling": (Case((Fallback((CARD,), (Effect(2),)),), ("defer",) * 2), BOTH_PATHS),
    "failing": (Case((Fallback((CARD,), (Effect(2),)),), ("fail",) * 2, attempts_max=4), BOTH_PATHS),
    "shared line": (Case(SAMPLES, ("defer",) * 2, shares_lines=True), BOTH_PATHS),
    "doubt in a step": (Case((CATCHING_STEP, Poll(), SEND), ("fail",)), HIDDEN),
    "two customers": (Case((INBOXES, SEND)), MIXED),
}


@pytest.fixture(scope="module", params=["async", "sync", "sidecar"])
def play_released(request: pytest.FixtureRequest) -> Iterator[Play]:
    with FORMS[request.param].start("0.7.0") as play:
        yield play


def assert_release_fails(play: Play, name: str) -> None:
    case, reason = FAULTS[name]
    assert check(play, replace(case, is_strict=True, released_attempts=ATTEMPTS_MAX)).verdict == ("violation", reason)


def assert_ends_right(play: Play, name: str, released_attempts: int = 0) -> None:
    result = check(play, replace(FAULTS[name][0], is_strict=True, released_attempts=released_attempts))
    assert result.verdict == ("right", "succeeded"), str(result)


@pytest.mark.parametrize("play", [play_async, play_sync])
@pytest.mark.parametrize("name", FAULTS)
def test_caught_error_ends_right(play: Play, name: str) -> None:
    assert_ends_right(play, name)


@pytest.mark.process
@pytest.mark.parametrize("name", FAULTS)
def test_fault_of_the_release_is_found(play_released: Play, name: str) -> None:
    assert_release_fails(play_released, name)


@pytest.mark.process
@pytest.mark.parametrize("name", ["polling", "failing", "shared line"])
def test_upgrade_keeps_an_earlier_fallback(play_released: Play, name: str) -> None:
    assert_ends_right(play_released, name, released_attempts=1)


@pytest.mark.gate
def test_drawn_handlers_keep_the_guarantee() -> None:
    for seed in range(15):
        assert_guarantee(Variant(caught=True, strict=True).draw(seed))


@pytest.mark.process
def test_table_has_a_row_for_each_client(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--strict", "--form", "async", "--seeds", "0-9", "--client", "released", "upgraded", "current"]) == 0
    rows = [
        line.strip("| ").split(" | ") for line in capsys.readouterr().out.splitlines() if line.startswith("| async")
    ]
    assert [(row[1].split()[0], sum(map(int, row[2:]))) for row in rows] == [
        ("released", 10),
        ("upgraded", 10),
        ("current", 10),
    ]
