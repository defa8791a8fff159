"""The judge of effects bites: what was done right has no findings, and every kind of wrong is found and counted."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from examples.ledger import Ledger, Writer
from sidecar.dev.effects import Effect, EffectChecker, EffectHistory, Effects, RecordedOutcomes, Tally, find_violations
from sidecar.dev.errors import DevError

DUE_MS = 1_766_030_400_000
DUE = ("report", DUE_MS)


def effect(text: str) -> Effect:
    """``agent token part``, of two parts; a fourth word is the attempt, else that is the token; "undone" for a part.

    A star at the end marks the part as repeatable.
    """
    agent, token, part, *attempt = text.removesuffix("*").split()
    undone = part == "undone"
    return Effect(
        job="report", due_ms=DUE_MS, agent=agent, token=int(token), part=0 if undone else int(part), parts=2,
        undone=undone, attempt=int(attempt[0]) if attempt else int(token), result="2 parts" if part == "1" else "",
        repeatable=text.endswith("*"),
    )  # fmt: skip


def found(effects: Sequence[str], outcome: str | None = "succeeded", **told: Any) -> list[str]:
    account = EffectHistory()
    for text in effects:
        account.take(effect(text))
    outcomes = tuple(outcome.split(" + ")) if outcome else ()
    return [
        f"{wrong.count} {wrong.kind}"
        for wrong in find_violations(RecordedOutcomes(outcomes, **{"noted": True, **told}), account)
    ]


WHOLE = ["a 1 0", "a 1 1"]


@pytest.mark.parametrize(
    ("effects", "outcome", "told"),
    [
        (WHOLE, "succeeded", {}),
        (["a 1 0", "b 2 1"], "succeeded", {}),  # it goes on where another died
        (["a 1 0*", "b 2 0*", "b 2 1"], "succeeded", {}),  # it repeats a repeatable part
        (["a 1 0*", "a 1 1*", "b 2 0*", "b 2 1*"], "succeeded", {}),  # all parts are repeatable
        (["a 1 0", "b 2 undone", "b 2 0", "b 2 1"], "succeeded", {}),  # it starts over after a rollback
        (["a 1 0", "a 1 undone"], "cancelled: killed k1", {"killed": "perhaps"}),
        ([], "missed: deadline", {}),
        ([], "skipped: killed k1", {"complete": True, "killed": "yes"}),
        (WHOLE, "cancelled: killed k1", {"killed": "perhaps"}),  # the kill came just after the last part
        (WHOLE, "succeeded", {"result": "2 parts"}),
        ([], "succeeded", {"noted": False}),  # a job without effects
    ],
)
def test_correct_effects_have_no_findings(effects: list[str], outcome: str, told: dict[str, Any]) -> None:
    assert found(effects, outcome, **told) == []


@pytest.mark.parametrize(
    ("wrong", "effects", "outcome", "told"),
    [
        ("twice effect-twice", [*WHOLE, "b 2 0"], "succeeded", {}),
        ("twice effect-twice", ["a 1 0", "b 2 0", "b 2 1"], "succeeded", {}),  # a part of a crashed attempt
        ("twice effect-twice", ["a 1 0*", "a 1 1", "b 2 0*", "b 2 1"], "succeeded", {}),  # only one is repeatable
        ("twice effect-twice", ["a 1 0*", "b 2 0*", "a 1 1*", "b 2 1*"], "succeeded", {}),  # an old token
        ("twice effect-twice", ["a 1 0*", "a 1 0*", "a 1 1"], "succeeded", {}),  # repeatable only by later attempts
        ("twice effect-twice", ["a 1 0", "a 1 0", "a 1 1"], "succeeded", {}),
        ("twice effect-twice", ["a 1 0", "b 1 1"], "succeeded", {}),  # one token of two
        ("twice effect-twice", ["a 1 0 3", "b 2 1 2"], "succeeded", {}),  # an earlier attempt goes on
        ("twice effect-twice", ["a 1 0 3", "b 2 1 3"], "succeeded", {}),  # two in one attempt
        ("twice two-outcomes", WHOLE, "succeeded + missed: deadline", {}),
        ("never no-outcome", [], None, {}),
        ("never no-effect", [], "succeeded", {}),
        ("never not-done", [], "skipped: overlap", {"complete": True}),
        ("never not-done", [], "failed: timeout", {"complete": True}),
        ("never not-done", [], "skipped: killed k1", {"complete": True}),  # and nobody had killed it
        ("partially no-end", ["a 1 0"], "retrying", {}),
        ("partially partial-effect", ["a 1 0"], "succeeded", {}),
        ("partially partial-effect", ["a 1 0"], "cancelled: killed k1", {"killed": "perhaps"}),
        ("partially other-outcome", WHOLE, "unknown: holder_lost", {}),
        ("partially other-result", WHOLE, "succeeded", {"result": "1 part"}),
        ("other ran-unrecorded", ["a 1 0"], "skipped: overlap", {}),
        ("other ran-though-killed", WHOLE, "succeeded", {"killed": "yes"}),
    ],
)
def test_each_kind_of_violation_is_found(
    wrong: str, effects: list[str], outcome: str | None, told: dict[str, Any]
) -> None:
    assert found(effects, outcome, **told) == [wrong]


def test_effect_for_time_not_due_is_reported() -> None:
    books = EffectChecker()
    books.take([effect("a 1 0")])
    told = {("report", DUE_MS + 1_000): RecordedOutcomes(("missed: deadline",))}
    assert [(due, wrong.kind) for due, wrong in books.find_violations(told)] == [(DUE, "not-due")]


# ---- while work goes on ----------------------------------------------------------------------------------------------


def test_counts_are_unknown_when_no_effects_were_recorded() -> None:
    assert EffectChecker().tally({DUE: RecordedOutcomes(("succeeded",))}) == Tally(None, None, None, None)


def test_running_or_repaired_work_is_not_partial() -> None:
    books = EffectChecker()
    books.take([effect("a 1 0")])
    assert books.tally({}) == Tally(0, 0, 0, 0)
    assert books.tally({DUE: RecordedOutcomes(("failed: timeout",))}) == Tally(0, 0, 0, 1)
    books.take([effect("b 2 1")])
    assert books.tally({DUE: RecordedOutcomes(("succeeded",))}) == Tally(1, 0, 0, 0)
    books.take([effect("a 1 1")])
    assert books.tally({}) == Tally(1, 1, 0, 0)


def test_repeated_ledger_posting_is_a_duplicate_but_repeated_count_is_not(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path / "ledger.db")
    key = f"job/report/{DUE_MS}"
    effects = Effects(tmp_path / "ledger.db")
    books = EffectChecker()
    first, second, third = (Writer(f"agent-{token}", key, token, token) for token in (1, 2, 3))
    for writer in (first, second):
        ledger.start(writer, key, 1)
        ledger.count(writer, key, 0, 5)
    ledger.post(second, key)
    books.take(effects.read_new())
    assert books.tally({}) == Tally(1, 0, 0, 0)
    ledger.post(third, key)
    ledger.close()
    books.take(effects.read_new())
    assert books.tally({}) == Tally(1, 1, 0, 0)


# ---- where they are noted --------------------------------------------------------------------------------------------


def test_a_file_is_read_line_by_line_as_it_grows(tmp_path: Path) -> None:
    path = tmp_path / "effects.jsonl"
    effects = Effects(path)
    line = json.dumps({"job": "report", "due_ms": DUE_MS, "token": 7})
    assert effects.read_new() == []
    path.write_text(f"{line}\n{line[:20]}")
    assert effects.read_new() == [Effect(job="report", due_ms=DUE_MS, token=7)]
    assert effects.read_new() == []
    path.write_text(f"{line}\n{line}\n")
    assert len(effects.read_new()) == 1


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ('{"job": "report"}', "missing required field `due_ms`"),
        ('{"job": "report", "due_ms": 1, "token": 0}', ">= 1 - at `$.token`"),
        ('{"job": "report", "due_ms": 1, "token": 1, "part": 4, "parts": 4}', "parts are counted from 0"),
        ("mail sent", "malformed"),
    ],
)
def test_invalid_effect_line_is_reported_with_location(tmp_path: Path, line: str, told: str) -> None:
    (tmp_path / "effects.jsonl").write_text(f"\n{line}\n")
    with pytest.raises(DevError) as refused:
        Effects(tmp_path / "effects.jsonl").read_new()
    assert "effects.jsonl:2 is not an effect" in str(refused.value) and told in str(refused.value)


@pytest.mark.parametrize("form", ["job/report/{}", f"report-{{}}-{'0123456789ab' * 2}"])
def test_example_ledger_is_read_as_effects(tmp_path: Path, form: str) -> None:
    """One that died is followed by another; a third is killed, and takes back what it has done."""
    ledger = Ledger(tmp_path / "ledger.db")
    key = form.format(DUE_MS)
    killed = form.format(DUE_MS + 1_000)
    effects = Effects(tmp_path / "ledger.db")
    first, second, third = (Writer(f"agent-{token}", key, token, token) for token in (1, 2, 3))
    ledger.start(first, key, 2)
    ledger.count(first, key, 0, 5)
    (begun,) = effects.read_new()
    assert (begun.job, begun.due_ms, begun.agent, begun.part, begun.parts) == ("report", DUE_MS, "agent-1", 0, 3)
    ledger.start(second, key, 2, keep=1)
    ledger.count(second, key, 1, 6)
    ledger.seal(second, key, "d1")
    ledger.post(second, key)
    ledger.start(third, killed, 2)
    ledger.count(third, killed, 0, 5)
    ledger.withdraw(third, killed)
    ledger.start(third, f"{key}/812", 1)  # somebody triggered it by hand
    ledger.close()
    books = EffectChecker()
    books.take([begun, *effects.read_new()])
    outcomes = {
        DUE: RecordedOutcomes(("succeeded",), '{"digest": "d1", "words": 11}'),
        (DUE[0], DUE_MS + 1_000): RecordedOutcomes(("skipped",)),
    }
    assert list(books.find_violations(outcomes)) == []
    assert books.tally(outcomes) == Tally(1, 0, 0, 0)
    (wrong,) = (
        wrong
        for _, wrong in books.find_violations({DUE: RecordedOutcomes(("succeeded",), "{}")})
        if wrong.kind != "not-due"
    )
    assert wrong.kind == "other-result"
