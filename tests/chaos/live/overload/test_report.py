"""The report of the overload scenario shows each phase's figures and findings."""

from __future__ import annotations

from msgspec.structs import replace

from chaos.live.overload.report import format_table, format_verdict
from tests.chaos.live.overload.samples import PASSED


def test_table_has_a_column_for_each_phase() -> None:
    restart = replace(PASSED, phase="full-restart", flood=None, sessions_lost=7, relay_moves=37, calm_after_s=None)
    rows = [" ".join(line.split()) for line in format_table([PASSED, restart])]
    assert rows[0] == "triggers full-restart"
    assert {"sessions lost 0 of 20 7 of 20", "goodput 81% -", "relay moves 3 37", "calm after 15.0 s never"} <= {*rows}


def test_verdict_names_the_result_and_its_reason() -> None:
    assert "triggers passed" in "\n".join(format_verdict(PASSED))
    assert "is inconclusive" in "\n".join(format_verdict(replace(PASSED, outage_s=9)))
    failed = "\n".join(format_verdict(replace(PASSED, calm_after_s=None)))
    assert "FAILED" in failed and "a relay moved" in failed
