"""The language of each replica, and the commands that start the agents."""

from __future__ import annotations

import shutil
import sys
from collections import Counter
from collections.abc import Iterable
from enum import Enum
from pathlib import Path

from chaos.emails.servers import Entry
from sidecar.dev.cluster import NODES
from sidecar.dev.errors import DevError

COMPILED = Path(__file__).resolve().parents[2] / "clients" / "typescript" / "build" / "test" / "chaos"
NODE = shutil.which("node") or ""
PYTHON = "Python"
TYPESCRIPT = "TypeScript"
# For each value of --agents, the language of the agent beside each sidecar.
FLEETS = {
    "python": (PYTHON, PYTHON, PYTHON),
    "typescript": (TYPESCRIPT, TYPESCRIPT, TYPESCRIPT),
    "mixed": (TYPESCRIPT, PYTHON, TYPESCRIPT),
}


class Program(Enum):
    """An agent's Python module, and its compiled TypeScript counterpart."""

    NEWSLETTER = ("chaos.emails.agent", "newsletter.js")
    RECEIPTS = ("chaos.emails.receipts.agent", "receipts.js")
    TICKETS = ("chaos.emails.night.agent", "tickets.js")


def require_installed(fleet: str) -> None:
    compiled = all((COMPILED / program.value[1]).exists() for program in Program)
    if TYPESCRIPT in FLEETS[fleet] and not (compiled and NODE):
        raise DevError(f"--agents {fleet} needs Node 20 and the compiled TypeScript agents. Run 'make test-typescript'")


def agent_commands(program: Program, fleet: str) -> list[list[str]]:
    module, script = program.value
    commands = {PYTHON: [sys.executable, "-m", module], TYPESCRIPT: [NODE, str(COMPILED / script)]}
    return [commands[language] for language in FLEETS[fleet]]


def language_of(agent: str, fleet: str) -> str:
    languages = dict(zip(map(agent_of, NODES), FLEETS[fleet], strict=True))
    return languages[agent]


def summarize(fleet: str, emails: Iterable[Entry]) -> str:
    sent = Counter(language_of(email.agent, fleet) for email in emails)
    return "newsletters  " + ", ".join(f"{sent[each]} sent from {each}" for each in sorted(set(FLEETS[fleet])))


def agent_of(node: str) -> str:
    """Return the name of a node's first agent: ``agent-1`` for ``n1``."""
    return f"agent-{node.removeprefix('n')}"
