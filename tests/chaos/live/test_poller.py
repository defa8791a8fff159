"""``make chaos`` runs the poller that the election guide shows."""

from __future__ import annotations

import ast
import re

from chaos.live import scenario
from chaos.live.agents import ROOT
from chaos.live.poller.replica import PROGRAM


def list_definitions(source: str) -> list[str]:
    """Return the agent and its decorated functions, without comments or layout."""
    statements = map(ast.unparse, ast.parse(source).body)
    return sorted(each for each in statements if each.startswith(("agent = ", "@agent.")))


def test_guide_shows_the_same_leader_and_job() -> None:
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guide/leader-election.md").read_text(), re.DOTALL)
    shown = [list_definitions(block) for block in blocks if "fetch_messages(" in block]
    assert shown == [list_definitions(PROGRAM.read_text())]


def test_make_chaos_runs_the_poller_under_faults() -> None:
    assert re.search(r"^CHAOS \?=.* poller ", (ROOT / "Makefile").read_text(), re.MULTILINE)
    found = scenario.find("poller")
    assert found.poller and found.poller.messages == 1_000
    kinds = {strike.kind for strike in scenario.strikes(found, 0)}
    assert kinds >= {"agent-kill", "kill", "agent-deploy", "restart", "agent-pause", "isolate", "agent-cut"}
