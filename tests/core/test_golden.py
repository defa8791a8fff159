"""The golden scenarios: each script in testdata/*.txt gives exactly what is written in it.

To accept a change of behaviour, run with REWRITE=1 in the environment and read the difference.
"""

from __future__ import annotations

import os
from enum import StrEnum
from pathlib import Path

import msgspec
import pytest

from tests.core.golden import Scenario, play

SCRIPTS = sorted((Path(__file__).parent / "testdata").glob("*.txt"))


@pytest.mark.gate
@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_golden_scenario_matches_recorded_output(path: Path) -> None:
    script = path.read_text()
    played = play(script)
    if os.environ.get("REWRITE"):
        path.write_text(played)
        return
    assert played == script


@pytest.mark.slow
@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_golden_scenario_is_unchanged_by_restores(path: Path) -> None:
    script = path.read_text()
    assert play(script, restore_always=True) == play(script, with_twins=True)


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
@pytest.mark.gate
def test_state_holds_reasons_as_plain_strings(path: Path) -> None:
    def members(value: object) -> list[StrEnum]:
        if isinstance(value, msgspec.Struct):
            return members(msgspec.structs.astuple(value))
        if isinstance(value, list | tuple):
            return [found for each in value for found in members(each)]
        return [value] if isinstance(value, StrEnum) else []

    for script in path.read_text().split("\n---"):
        scenario = Scenario()
        for line in script.splitlines():
            if line.startswith("@"):
                list(scenario.run(line))
        assert not members(list(scenario.machine.collect_state().values()))
