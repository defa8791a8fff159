"""Every ``tenure`` command in a message of the CLI or the sidecar exists, and has its required arguments.

tests/cli/jobs/test_retry.py runs printed commands against a real sidecar. This file checks all others by parsing them.
"""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Iterator

import click
import pytest

from sidecar.cli.app import app
from sidecar.cli.terminal import advice
from sidecar.cli.terminal.target import Target
from tests.support.sidecars import ROOT

# Stands for an interpolated value. It is valid as a name, an id, a number and a duration.
VALUE = "1"
# Placeholders for the variables that need a different value.
NAMED_VALUES = {
    "state": "failed",
    "format_states(group)": "failed",
    "REASON": "--reason why",
    "lease_verb": "get",
    "role": "viewer",
}
# A command in quotes or backticks, or one that starts a line or follows a colon and continues to the end of the line.
COMMAND = re.compile(r"'(tenure [a-z][^']*)'|`(tenure [a-z][^`]*)`|(?:^ *|: )(tenure [a-z].*)$", re.MULTILINE)
# The prefix of a log line, such as "tenure worker: no new runs".
LOG_PREFIX = re.compile(r"tenure \w+: ")
# Messages that name a command without advising to run it, and beginnings that other code completes.
NOT_ADVICE = {
    "tenure job apply", "tenure job import", "tenure limit follow", "tenure dedup resolve", "tenure install",
    "tenure backup restore", "tenure budget 1 --reason '...'",
    "tenure job resolve 1 --attempt 1",
    "tenure job delete 1", "tenure job rollback 1 --to 1", "tenure job retry 1 ",
}  # fmt: skip


def render(node: ast.expr) -> str:
    """Return a string literal, with a placeholder for each interpolated value and without interpolated options."""
    if isinstance(node, ast.JoinedStr):
        return "".join(map(render, node.values))
    if isinstance(node, ast.Constant):
        return str(node.value)
    source = ast.unparse(node).strip("{}")
    return "" if re.search(r"flag|options", source) else NAMED_VALUES.get(source, VALUE)


def find_messages(node: ast.AST) -> Iterator[str]:
    """Yield the string literals below a node, except docstrings and help texts."""
    if isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Constant) and isinstance(node.value, str)):
        yield render(node)
    elif (
        not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)) and getattr(node, "arg", "") != "help"
    ):
        for child in ast.iter_child_nodes(node):
            yield from find_messages(child)


def find_commands() -> Iterator[tuple[str, str]]:
    for path in sorted((*ROOT.glob("sidecar/cli/**/*.py"), *ROOT.glob("sidecar/services/**/*.py"))):
        for message in find_messages(ast.parse(path.read_text())):
            for match in COMMAND.finditer(message):
                command = match[1] or match[2] or match[3]
                if not LOG_PREFIX.match(command):
                    for each in command.split(" && "):
                        yield str(path.relative_to(ROOT)), re.sub(r" > \S+$", "", each)


def find_problem(command: str) -> str:
    """Parse a command without running it. Return the usage error, or "" if there is none."""
    words = shlex.split(command)[1:]
    current = app
    context = click.Context(app, info_name="tenure")
    try:
        while isinstance(current, click.Group) and words and not words[0].startswith("-"):
            _, found, words = current.resolve_command(context, words)
            current = found
        if "--help" in words:
            return ""
        given = current.make_context("tenure", words).params
    except click.UsageError as error:
        return error.format_message()
    # Some commands check for the reason themselves, because a dry run needs none.
    required = any("Required except with --dry-run" in (getattr(each, "help", "") or "") for each in current.params)
    return "missing option '--reason'" if required and not (given["reason"] or given["dry_run"]) else ""


@pytest.mark.gate
def test_every_command_in_a_message_parses() -> None:
    commands = [(path, command) for path, command in find_commands() if command not in NOT_ADVICE]
    assert len(commands) > 40
    assert [f"{path}: {command}: {problem}" for path, command in commands if (problem := find_problem(command))] == []


@pytest.mark.parametrize("command", ["tenure job explain a", "tenure resume a", "tenure job ls --everything"])
def test_a_wrong_command_is_detected(command: str) -> None:
    assert find_problem(command)


def test_advice_adds_only_flags_missing_from_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TENURE_ADDRESS", "unix:/a")
    monkeypatch.setenv("TENURE_TENANT", "acme")
    todo = "'tenure job ls' lists them. See 'tenure config check', or:\ntenure job history JOB"
    assert advice.complete(todo, Target(address="unix:/a", tenant="acme"), "x") == todo.replace("JOB", "acme/x")
    assert advice.complete(todo, Target(address="unix:/b", tenant="acme"), "shop/x y") == (
        "'tenure job ls --tenant shop --address unix:/b' lists them. See 'tenure config check', or:\n"
        "tenure job history 'shop/x y' --address unix:/b"
    )
