"""Each check of the poller fails on a small history."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from chaos.checking import check_history, poller
from chaos.history import Fault, History, PollerStep, Process, load, save
from tests.chaos.histories import history

# Each step is an action, a message, a fencing token and an occurrence. One happens every microsecond.
GOOD = """
    arrived 2 0 0, fetched 0 1 0, triggered 1 1 11, stored 1 1 0, ran 1 0 11, triggered 2 1 12, ran 2 0 12,
    arrived 3 0 0, fetched 1 2 0, triggered 2 2 12, stored 2 2 0, ran 2 0 12, rejected 3 2 0, fetched 2 2 0,
    triggered 3 2 13, ran 3 0 13, stored 3 2 0
"""


def parse(text: str) -> History:
    steps = []
    for at_us, step in enumerate(text.split(",")):
        fields = dict(zip(("action", "message", "token", "occurrence"), step.split(), strict=True))
        steps.append(msgspec.convert({"client": "a", "at_us": at_us, **fields}, PollerStep, strict=False))
    return history("a acquire lease/x 0..10 token=1", poller_steps=steps)


def test_repeated_trigger_and_retried_run_pass(tmp_path: Path) -> None:
    save(parse(GOOD), tmp_path / "history.jsonl")
    saved = load(tmp_path / "history.jsonl")
    verdict = check_history(saved)
    assert verdict.clean and not verdict.undecided
    expected = "3 messages started 3 occurrences in 2 terms. Triggers repeated: 1; rejected by a full queue: 1"
    assert poller.summarize(saved) == expected


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("message-twice", GOOD.replace("triggered 2 2 12", "triggered 2 2 14")),
        ("message-twice", GOOD + ", ran 1 0 14"),
        ("message-lost", GOOD.replace("triggered 3 2 13, ran 3 0 13,", "")),
        ("no-end", GOOD.replace("ran 3 0 13,", "")),
        ("no-end", GOOD + ", arrived 4 0 0"),
        ("offset-rewound", GOOD + ", fetched 2 3 0"),
        ("offset-rewound", GOOD + ", stored 2 1 0"),
        ("offset-rewound", GOOD.replace("stored 1 1 0,", "").replace("fetched 1 2", "fetched 0 2")),
    ],
)
def test_bad_history_has_its_finding(kind: str, text: str) -> None:
    assert [each.kind for each in check_history(parse(text)).findings] == [kind]


def test_run_without_a_repeat_is_undecided() -> None:
    assert "no key was needed" in check_history(parse(GOOD.replace("triggered 2 1 12,", ""))).undecided[0]


@pytest.mark.parametrize(
    ("kind", "target", "from_us", "until_us", "missing"),
    [
        ("agent-kill", "a1", 6, 6, []),
        ("agent-pause", "a2", 6, 9, []),
        ("agent-kill", "a2", 6, 6, ["its target kept running"]),
        ("agent-deploy", "a1", 9, 9, ["no successor took over"]),
        ("agent-pause", "a2", 6, 7, ["no successor took over"]),
        ("isolate", "n1", 8, 9, ["no message arrived after it"]),
    ],
)
def test_fault_must_have_an_effect(kind: str, target: str, from_us: int, until_us: int, missing: list[str]) -> None:
    run = parse(GOOD)
    run.faults = [Fault(number=1, kind=kind, target=target, about="", from_us=from_us, until_us=until_us)]
    run.processes = [Process(name="a1", kind="agent", from_us=0, until_us=from_us)]
    assert [each.text.removeprefix(", but ") for each in poller.check_poller(run)] == missing
