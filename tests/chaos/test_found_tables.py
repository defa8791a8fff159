"""The tables of chaos/FOUND.md tell the truth: they have every failure, and the tests that they name exist."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent.parent
SCENARIOS = {
    "L": (1, 2, 3, 4, 7, 8, 9, 10, 11, 12, 13, 14, 16, 17, 19),
    "I": (3, 4, 5, 6, 7, 8),
    "R": (3, 4, 6, 8, 9, 10, 11, 12, 15, 16, 17),
    "G": (1, 2, 4, 5, 7, 8, 9, 11),
    "W": (2, 3),
}


def rows() -> Iterator[tuple[str, str]]:
    """The id and the places of each scenario."""
    for line in (ROOT / "chaos" / "FOUND.md").read_text().splitlines():
        if re.match(r"\| [A-Z]\d\d ", line):
            number, _, places, _ = (cell.strip() for cell in line.strip("|").split("|"))
            yield number, places


def exists(place: str) -> bool:
    """`file::name` is a test function or the title of a golden scenario; a file alone, a scenario of the live suite."""
    file, _, name = place.partition("::")
    path = ROOT / file
    if not path.is_file():
        return False
    if path.suffix == ".py":
        return re.search(rf"^ *(async )?def {re.escape(name)}\(", path.read_text(), re.MULTILINE) is not None
    return path.suffix == ".yaml" or f"\n--- {name}\n" in path.read_text()


def test_every_scenario_is_in_the_table_once() -> None:
    expected = [f"{area}{number:02}" for area, numbers in SCENARIOS.items() for number in numbers]
    assert [number for number, _ in rows()] == expected


@pytest.mark.parametrize(("number", "places"), list(rows()))
def test_tests_named_in_table_exist(number: str, places: str) -> None:
    found = re.findall(r"`([^`]+)`", places)
    assert found, f"{number} is shown nowhere"
    for place in found:
        assert exists(place), f"{number}: there is no {place}"


def test_nonexistent_test_name_is_detected() -> None:
    assert exists("tests/core/testdata/leases.txt::a late release must not free the successor's lease")
    assert not exists("tests/core/testdata/leases.txt::a late release")
    assert not exists("tests/chaos/test_found_tables.py::test_nothing")
    assert not exists("tests/chaos/scenario_of_nobody.yaml")
