"""An operator reads a changed path in the CLI, and pastes the command that settles it."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from tests.cli.agent import agent
from tests.cli.jobs.conftest import Terminal

pytestmark = pytest.mark.process


def hold(terminal: Terminal, job: str) -> str:
    """Create a job whose occurrence is held for a changed path. Return the key of the held effect."""
    Path("jobs.yaml").write_text(f"jobs: [{{name: {job}, owner: a, runbook_url: 'https://a.test', schedule: manual}}]")
    terminal.ok("job apply -f jobs.yaml")
    terminal.ok(f"job trigger {job} --reason test")

    async def run() -> str:
        async with agent(terminal.address()) as one:
            claimed = await one.claim(job)
            key = await one.change_path(claimed)
            await one.complete(claimed)
            return key

    return asyncio.run(run())


def test_every_view_shows_old_and_new_effect_call(terminal: Terminal) -> None:
    key = hold(terminal, "shown")
    _, entry = sorted(
        json.loads(terminal.ok("explain shown --json").out)["occurrences"][0]["progress"]["entries"],
        key=lambda each: "commands" in each,
    )
    same, new, path = entry["commands"].values()
    assert "--as completed --reason 'checked: the earlier call did this work'" in same
    assert "--as retry --reason 'checked: it is new work'" in new
    for command in ("explain shown -o wide", "job held shown -o wide", f"dedup get {key} -o wide"):
        text = terminal.ok(command).out
        assert "email (new)" in text and "earlier   email (old): " in text and "has not started" in text
        assert f"use the earlier result:\n{same}\n" in text and f"are reached:\n{new}\n" in text
        assert f"is repeated:\n{path}\n" in text and "--as new-path" in path
        assert "If it happened" not in text
        assert "if the call took effect" not in text


def test_resolving_as_completed_reuses_earlier_result(terminal: Terminal) -> None:
    key = hold(terminal, "same")
    text = terminal.ok(f"dedup resolve {key} --attempt 1 --as completed --reason same").out
    assert "It is skipped" in text and "continues" in text
    assert "result   7" in terminal.ok(f"dedup get {key}").out


def test_effect_resolved_as_new_path_is_shown_as_not_done(terminal: Terminal) -> None:
    key = hold(terminal, "new")
    assert "need no longer reach" in terminal.ok(f"dedup resolve {key} --attempt 1 --as new-path --reason new").out

    async def succeed() -> None:
        async with agent(terminal.address()) as one:
            run = await one.claim("new")
            await one.reject(key)
            await one.complete(run)

    asyncio.run(succeed())
    for command in ("explain new", "job occurrences new"):
        assert "succeeded (1 effect not known to be done)" in terminal.ok(command).out
