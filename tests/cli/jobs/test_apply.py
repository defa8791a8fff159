"""``tenure job apply`` warns an operator about jobs that agents can change."""

import re
from pathlib import Path

import pytest

pytestmark = [pytest.mark.process, pytest.mark.gate]


def apply(terminal, *names, extra="", flags="", role="operator"):
    spec = f"owner: a, runbook_url: 'https://example.org', schedule: manual, {extra}"
    Path("jobs.yaml").write_text("jobs:\n" + "".join(f"- {{name: {name}, {spec}}}\n" for name in names))
    return terminal.ok(f"job apply -f jobs.yaml {flags}", role).err


def test_note_appears_once_and_its_advice_protects(terminal):
    (note,) = apply(terminal, "a", "b").splitlines()
    assert "agents can change or delete 2 of these jobs" in note
    assert apply(terminal, "a", "b") == ""
    terminal.ok("job delete a --reason test --yes", "agent")

    assert apply(terminal, "b", extra=re.search("'(.*)'", note)[1]) == ""
    assert "JOB_PROTECTED" in terminal.run("job delete b --reason test --yes", "agent").err
    assert "agents can change or delete b;" in apply(terminal, "b")


def test_agents_dry_runs_and_json_get_no_note(terminal):
    assert apply(terminal, "c", role="agent") == ""
    assert apply(terminal, "d", flags="--dry-run") == ""
    assert apply(terminal, "d", flags="--json") == ""
