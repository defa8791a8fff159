"""Complete the commands in an error's advice, so that they reach the same sidecar, tenant and job when pasted."""

from __future__ import annotations

import re

from sidecar.cli.terminal.target import Target
from sidecar.text import display

# Commands that advice may suggest. Those in _TENANT_COMMANDS get --tenant and the connection flags, because their
# result depends on the tenant. Those in _SIDECAR_COMMANDS get only the connection flags.
_TENANT_COMMANDS = ("job ls", "job held", "runs", "switch ls", "budget ls", "approval ls", "session ls", "auth whoami")
_SIDECAR_COMMANDS = ("job history", "job occurrences", "explain", "switch show", "switch clear", "status", "auth token")
# A command in single quotes within a sentence, or a command that has a line to itself.
_COMMAND = re.compile(r"'tenure (?P<quoted>[a-z][^'\n]*)'|^tenure (?P<line>[a-z].*)$", re.MULTILINE)


def complete(todo: str, target: Target, job: object) -> str:
    """Return the advice with the missing options added to each command, and with the job in place of ``JOB``."""
    name = job if isinstance(job, str) else ""
    if "/" in name:
        tenant = name.partition("/")[0]
        qualified = display.pasteable(name)
    else:
        tenant = target.tenant
        qualified = display.pasteable(f"{tenant}/{name}")

    def rewrite(match: re.Match[str]) -> str:
        command = match["quoted"] or match["line"]
        if not command.startswith((*_TENANT_COMMANDS, *_SIDECAR_COMMANDS)):
            return match[0]
        if name and command.endswith(" JOB"):
            command = command.removesuffix("JOB") + qualified
        if command.startswith(_TENANT_COMMANDS) and " --tenant " not in command:
            command += target.tenant_flag(tenant)
        if target.connection_flags not in command:
            command += target.connection_flags
        # Drop the surrounding quotes if the command contains a single quote, because nested quotes are ambiguous.
        return f"'tenure {command}'" if match["quoted"] and "'" not in command else f"tenure {command}"

    return _COMMAND.sub(rewrite, todo)
