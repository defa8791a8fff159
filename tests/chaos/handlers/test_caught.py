"""Handlers that catch errors: the checker finds the faults of a release in them, and none on today's client."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from chaos.handlers.command import FORMS, Play, Variant, main
from chaos.handlers.comparison import CLIENTS
from chaos.handlers.in_memory import play_async, play_sync
from tests.chaos.handlers.assertions import (
    FAULTS,
    assert_ends_right,
    assert_guarantee,
    assert_release_fails,
)


@pytest.fixture(scope="module", params=["async", "sync", "sidecar"])
def play_released(request: pytest.FixtureRequest) -> Iterator[Play]:
    with FORMS[request.param].start("0.7.0") as play:
        yield play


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
        assert_guarantee(Variant(caught=True).draw(seed))


@pytest.mark.process
def test_table_has_a_row_for_each_client(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--form", "async", "--seeds", "0-9", "--client", *CLIENTS]) == 0
    rows = [
        line.strip("| ").split(" | ") for line in capsys.readouterr().out.splitlines() if line.startswith("| async")
    ]
    assert [(row[1].split()[0], sum(map(int, row[2:]))) for row in rows] == [
        ("released", 10),
        ("upgraded", 10),
        ("downgraded", 10),
        ("current", 10),
    ]
