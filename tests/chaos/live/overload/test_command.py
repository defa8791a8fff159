"""``make chaos`` reaches the overload scenario, and passes on its result."""

from __future__ import annotations

import re

import pytest

from chaos.live import command as live
from chaos.live.overload import command
from scripts.releases import ROOT


def test_make_chaos_includes_overload() -> None:
    assert re.search(r"^CHAOS \?=.* overload\b", (ROOT / "Makefile").read_text(), re.MULTILINE)


@pytest.mark.parametrize(("others", "own", "both"), [(0, 0, 0), (0, 1, 1), (1, 0, 1), (3, 1, 1), (0, 3, 3), (0, 2, 2)])
def test_live_exits_with_the_worse_status(monkeypatch: pytest.MonkeyPatch, others: int, own: int, both: int) -> None:
    monkeypatch.setattr(live, "_run_scenario_files", lambda _: others)
    monkeypatch.setattr(command, "main", lambda _: own)
    assert live.main(["election", "overload"]) == both


def test_live_rejects_options_that_overload_lacks(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        live.parse(["overload", "--minutes", "5"])
    assert "overload does not support --minutes" in capsys.readouterr().err


def test_unknown_phase_lists_the_phases(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        command.parse(["lock"])
    assert "choose from backlog, locks" in capsys.readouterr().err
