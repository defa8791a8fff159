"""The words that the status and the notifications share about keys in doubt outside jobs."""

from __future__ import annotations

from sidecar.text.shell import Shell

ADVICE = "Check whether the work of each key has happened, and settle it. Until then, its calls are rejected."


def list_command(shell: Shell, tenant: str) -> str:
    return shell.command(f"dedup ls --state unknown{shell.tenant_flag(tenant)}")
