"""promises.yaml ties claims of the README and the manual, and every passage of the guarantees, to tests."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from sidecar.core.commands import CompleteRun, Request, Stamp
from sidecar.core.jobs.reasons import Why
from sidecar.core.jobs.specification import HolderLoss
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Reason
from tests.core.job_world import DAY_MS, EPOCH_MS, World

ROOT = Path(__file__).resolve().parents[2]
PROMISES = yaml.safe_load(Path(__file__).with_name("promises.yaml").read_text())
GUARANTEES = "docs/start/guarantees.md"
# Code blocks have their own tests. Comments, headings and the rules of tables claim nothing.
NOT_PROSE = re.compile(r"^```.*?^```$|<!--.*?-->|^#[^\n]*|^\|[ |:-]+$", re.DOTALL | re.MULTILINE)
BOUNDARY = re.compile(r"\n\s*\n|\n(?= *(?:[*|-]|\d+\.) )")


def normalize(text: str) -> str:
    """Remove link targets, bold marks and line breaks."""
    return " ".join(re.sub(r"!?\[([^\]]*)\]\([^)]*\)", r"\1", text).replace("**", "").split())


def exists(test: str) -> bool:
    name, _, case = test.partition("::")
    path = ROOT / name
    if not path.is_file():
        return False
    if path.suffix == ".yaml":
        return not case or f"kind: {case}," in path.read_text()
    return (f'test("{case}"' if path.suffix == ".ts" else f"def {case}(") in path.read_text()


def find_problems(text: str, entries: list[dict], complete: bool) -> Iterator[str]:
    quotes = [quote for entry in entries for quote in entry["quotes"]]
    page = normalize(text)
    for quote in quotes:
        if page.count(quote) != 1:
            yield f"not on the page exactly once: {quote}"
    for passage in map(normalize, BOUNDARY.split(NOT_PROSE.sub("", text))):
        if complete and passage and not any(quote in passage for quote in quotes):
            yield f"not accounted for: {passage}"
    for entry in entries:
        if not (entry.get("reading") and entry.get("tests")) and not entry.get("untested"):
            yield f"needs a reading and tests: {entry['quotes'][0]}"
        yield from (f"no such test: {test}" for test in entry.get("tests", ()) if not exists(test))


@pytest.mark.parametrize("page", sorted({GUARANTEES, *PROMISES}))
def test_every_claim_is_tied_to_tests(page: str) -> None:
    problems = list(find_problems((ROOT / page).read_text(), PROMISES[page], complete=page == GUARANTEES))
    assert not problems, "update tests/docs/promises.yaml:\n" + "\n".join(problems)


@pytest.mark.parametrize(
    ("text", "change", "problem"),
    [
        ("# Title", {}, "not on the page exactly once: It works"),
        ("**It**\n[works](a.md).\n\nAlways.", {}, "not accounted for: Always."),
        ("* It works\n* Always", {}, "not accounted for: * Always"),
        ("| It works |\n| Always |", {}, "not accounted for: | Always |"),
        ("It works", {"tests": []}, "needs a reading and tests: It works"),
        ("It works", {"tests": ["tests/conftest.py::test_gone"]}, "no such test: tests/conftest.py::test_gone"),
    ],
)
def test_broken_tie_is_found(text: str, change: dict, problem: str) -> None:
    tests = ["tests/docs/test_promises.py::test_broken_tie_is_found"]
    entries = [{"quotes": ["It works"], "reading": "r", "tests": tests} | change]
    assert list(find_problems(text, entries, complete=True)) == [problem]
    assert list(find_problems(text, entries, complete=False)) == ([] if "accounted" in problem else [problem])


def test_election_on_stubs_uses_four_rpcs() -> None:
    calls = re.findall(r"await \S+?\.([A-Z]\w+)\(", (ROOT / "examples/stub_leader.py").read_text())
    assert set(calls) == {"OpenSession", "RenewSession", "AcquireLease", "CloseSession"}


class WorldWithoutTwins(World):
    """Skips the snapshot after each command, which takes seconds over a long history."""

    def do(self, command, by=None):
        self.now_ms += 100  # stay below the start rate
        return self.machine.apply(Stamp(self.now_ms, EPOCH_MS + self.now_ms), Request(command=command, by=by))[0]


def test_default_history_keeps_100_for_30_days() -> None:
    world = WorldWithoutTwins(level=LEVEL, on_holder_loss=HolderLoss.HOLD_FOR_PERSON)

    def count_outcomes() -> Counter[str]:
        return Counter(row.state.name for row in world.machine.occurrences("t", "j", None, 1_000))

    world.trigger()
    world.fail(retryable=False)
    for _ in range(101):
        world.trigger()
        world.complete()
    world.trigger()
    world.leave()
    world.wait(30 * DAY_MS - 60_000)
    assert count_outcomes() == {"FAILED": 1, "SUCCEEDED": 100, "UNKNOWN": 1}
    world.wait(120_000)
    assert count_outcomes() == {"UNKNOWN": 1}


def test_replaced_agents_success_is_rejected() -> None:
    world = World(level=LEVEL)
    world.trigger()
    replaced = world.holder
    world.leave()
    world.wait(60_000)
    world.join()
    assert world.do(CompleteRun(**replaced)).reason in (Reason.RUN_NOT_FOUND, Reason.SESSION_NOT_FOUND)
    assert (world.row.state.name, world.row.attempt) == ("RUNNING", 2)


def test_reference_lists_every_reason_of_an_occurrence() -> None:
    section = (ROOT / "docs/reference/errors.md").read_text().split("## Reasons of occurrences")[1].split("\n## ")[0]
    keywords = " ".join(re.findall(r"^\| (.*?) \|", section, re.MULTILINE))
    assert set(re.findall("`(.*?)`", keywords)) == set(Why)
