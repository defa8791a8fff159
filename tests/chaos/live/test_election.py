"""Real replicas with a deliberate bug fail the election's own checks."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.live.agents import ROOT


@pytest.mark.process
@pytest.mark.parametrize(
    ("scenario", "kinds"),
    [
        ("replica-cut-off", {"leaders-overlap", "valid-after-loss"}),
        ("replica-frozen", {"stale-write", "token-order"}),
        ("replica-hung", {"no-takeover"}),
        ("replica-failing", {"lost-to-sick-worker"}),
        ("poller-killed", {"message-twice"}),
        ("poller-deployed", {"message-lost"}),
        ("poller-frozen", {"offset-rewound"}),
    ],
)
def test_election_checks_catch_mutant(scenario: str, kinds: set[str], tmp_path: Path) -> None:
    command = [sys.executable, "-m", "chaos", "live", scenario, "--mistakes"]
    command += ["--report", str(tmp_path), "--state-dir", str(tmp_path / "state")]
    subprocess.run(command, cwd=ROOT, check=True, timeout=180)
    verdict = json.loads((tmp_path / "report.json").read_text())["runs"][0]["verdict"]
    assert kinds <= {finding["kind"] for finding in verdict["findings"]}
