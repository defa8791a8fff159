"""Each claim of the README and the guarantees is tied to tests, in promises.yaml."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.docs.page import block

ROOT = Path(__file__).resolve().parents[2]
PROMISES = yaml.safe_load(Path(__file__).with_name("promises.yaml").read_text())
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


def find_problems(text: str, entries: list[dict]) -> Iterator[str]:
    quotes = [quote for entry in entries for quote in entry["quotes"]]
    page = normalize(text)
    for quote in quotes:
        if page.count(quote) != 1:
            yield f"not on the page exactly once: {quote}"
    for passage in map(normalize, BOUNDARY.split(NOT_PROSE.sub("", text))):
        if passage and not any(quote in passage for quote in quotes):
            yield f"not accounted for: {passage}"
    for entry in entries:
        if not (entry.get("reading") and entry.get("tests")) and not entry.get("untested"):
            yield f"needs a reading and tests: {entry['quotes'][0]}"
        yield from (f"no such test: {test}" for test in entry.get("tests", ()) if not exists(test))


@pytest.mark.parametrize("page", ["README.md", "docs/start/guarantees.md"])
def test_every_claim_is_tied_to_tests(page: str) -> None:
    problems = list(find_problems((ROOT / page).read_text(), PROMISES[page]))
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
    assert list(find_problems(text, [{"quotes": ["It works"], "reading": "r", "tests": tests} | change])) == [problem]


def test_election_on_stubs_uses_four_rpcs() -> None:
    calls = re.findall(r"await \S+?\.([A-Z]\w+)\(", block("guide/leader-election.md", "AcquireLeaseRequest"))
    assert set(calls) == {"OpenSession", "RenewSession", "AcquireLease", "CloseSession"}
