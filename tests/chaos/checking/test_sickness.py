"""Each check of sick replicas fails on a small history."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.checking import check_history, exit_status
from chaos.history import History, SickWorker, load, save
from tests.chaos.checking.test_election import OLD, STOPPED, election, write
from tests.chaos.histories import history


def batch(succeeded: int, explanation: str) -> History:
    line = SickWorker(client="a1", job="j", at_us=5, triggered=12, succeeded=succeeded, explanation=explanation)
    return history("a acquire lease/x 0..10 token=1", sick_workers=[line])


@pytest.mark.parametrize(
    ("kinds", "recorded"),
    [
        ([], election("leader-blocks", OLD, write(OLD, 3_001))),
        (["no-takeover"], election("leader-waits", STOPPED, until_ms=1_800)),
        (["no-takeover"], election("standby-fails", STOPPED, target="a2")),
        ([], batch(12, "a1 keeps failing")),
        (["lost-to-sick-worker"], batch(11, "a1 keeps failing")),
        (["sickness-unreported"], batch(12, "")),
    ],
)
def test_saved_history_gets_its_verdict(kinds: list[str], recorded: History, tmp_path: Path) -> None:
    save(recorded, tmp_path / "saved.jsonl")
    verdict = check_history(load(tmp_path / "saved.jsonl"))
    assert [finding.kind for finding in verdict.findings] == kinds
    assert exit_status(verdict) == bool(kinds)
