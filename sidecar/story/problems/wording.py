"""The pieces that all kinds of problems are built from."""

from __future__ import annotations

from tenure.v1.overview_pb2 import ProblemFact
from tenure.v1.story_pb2 import Action

from sidecar.text.redacted import HIDDEN
from sidecar.text.shell import Shell


def visible(text: str) -> str:
    """Return an agent's text, or "" if the sidecar has hidden it from this caller."""
    return "" if text == HIDDEN else text


def qualify(shell: Shell, tenant: str, name: str) -> str:
    """Return a name for a sentence. The dashboard, which has no shell, shows the tenant beside the sentence."""
    return f"{tenant}/{name}" if tenant and shell.tenant not in ("", tenant) else name


def list_facts(**texts: str) -> list[ProblemFact]:
    return [ProblemFact(label=label, text=text) for label, text in texts.items() if text]


def look(command: str) -> Action:
    """Return an action that changes nothing."""
    return Action(name="next", command=command)


def show_details(shell: Shell) -> Action:
    """Return the action that leads from the short status to the problem's facts."""
    return Action(name="details", command=shell.command("status --all -o wide"))
