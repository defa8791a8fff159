"""Words the groups of triggers that wait for a held occurrence (core/jobs/trigger_groups.py)."""

from __future__ import annotations

from sidecar.text.display import pluralize
from sidecar.text.shell import Shell

ADVICE = "Fix the cause and settle any doubts, then retry all held events, each group in order:"


def describe(groups: int, waiting: int) -> str:
    return f"{pluralize(groups, 'stopped group')} with {pluralize(waiting, 'event')} waiting behind holds"


def retry_command(shell: Shell, jobs: str) -> str:
    """Return a command that shows a preview and asks for confirmation. ``jobs`` is already quoted."""
    return shell.command(f"job retry {jobs} --all --state held --reason 'the cause is fixed'")
