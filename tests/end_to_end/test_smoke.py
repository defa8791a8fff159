"""The main promise, with real processes: the agents of the examples work on through kills and a partition, and nothing
is done twice, never or partially."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from chaos.checking import check_history
from chaos.history import History, load
from chaos.live.spenders import find_limit_violations
from chaos.verdict import Verdict

ROOT = Path(__file__).resolve().parents[2]


def run(name: str, folder: Path) -> tuple[History, Verdict]:
    """As `make smoke` does."""
    command = [sys.executable, "-m", "chaos", "smoke", name, "--seed", "1", "--state-dir", folder / "run"]
    subprocess.run([*command, "--report", folder / "report"], cwd=ROOT, check=True, timeout=600)
    history = load(next(folder.glob("report/histories/*")))
    return history, check_history(history)


@pytest.mark.process
@pytest.mark.parametrize("name", ["agent", "llm"])
def test_example_agents_survive_kills_and_partition(name: str, tmp_path: Path) -> None:
    history, verdict = run(name, tmp_path)
    assert verdict.findings == ()
    assert {fault.kind for fault in history.faults} >= {"agent-kill", "kill"}
    done = {(each.job, each.due_ms) for each in history.effects if each.part == each.parts - 1 and not each.undone}
    outcomes = {(each.job, each.due_ms): each.outcomes for each in history.due_times}
    # A run may finish while the interrupt of the kill switch or of its timeout is on its way. It has still succeeded.
    successes = {("succeeded",), ("succeeded: after_interrupt:killed",), ("succeeded: after_interrupt:timeout",)}
    assert done >= {due for due, told in outcomes.items() if told in successes}
    # What was done, and its agent killed before it could say so, may have met the kill switch.
    assert {outcomes[due] for due in done} <= {*successes, ("cancelled: killed",)}
    assert sum(job != "research" for job, _ in done) > 10
    if name == "llm":  # the job was killed by a switch
        ends = [(job, told[0]) for (job, _), told in outcomes.items()]
        assert sum(job == "summarize" and end.startswith("skipped: killed") for job, end in ends) >= 3
        assert ("research", "succeeded") in ends
        assert {job for job, end in ends if end.startswith("skipped: over_budget")} == {"explore"}


@pytest.mark.parametrize(
    ("wanted_ms", "sent_ms", "tokens", "said"),
    [(200, 1_000, 50, ""), (99, 150, 50, ""), (200, 900, 50, "began 100 ms before"), (200, 1_000, 51, "counted 51")],
)
def test_checker_detects_call_during_backoff_and_exceeded_budget(wanted_ms, sent_ms, tokens, said):
    calls = [
        {"event": "reported", "at_ms": 100, "until_ms": 1_000},
        {"event": "sent", "job": "research", "wanted_ms": wanted_ms, "at_ms": sent_ms},
    ]
    found = "".join(find_limit_violations(calls, [{"tokens": tokens}], 50))
    assert said in found and bool(found) == bool(said)
