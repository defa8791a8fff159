"""Convert errors into a message (text or JSON) and an exit status."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import click

from sidecar.files.errors import FileError
from sidecar.text import display
from sidecar.text.durations import rounded_duration
from sidecar.text.frozen import api

if TYPE_CHECKING:
    from tenure._base.errors import TenureError

DONE = 0
REFUSED = 1
USAGE = 2
UNKNOWN = 3
UNREACHABLE = 4
INTERRUPTED = 130

MEANING = {
    REFUSED: "definite: the request was rejected",
    UNKNOWN: "indefinite: the request may have been applied, or may still take effect",
    INTERRUPTED: "indefinite: the request may have been applied, or may still take effect",
    UNREACHABLE: "definite: the request was not applied, because no sidecar, leader or quorum could be reached",
}

# A fact is a named detail of an error. A fact is not printed if the error message already contains its value. A value
# shorter than MATCH_CHARS_MIN could be in the message by coincidence, so its fact is printed anyway. The facts in
# MESSAGE_FACTS are omitted even if their values are short, because messages are built from them.
MESSAGE_FACTS = ("field", "value", "allowed", "part")
MATCH_CHARS_MIN = 3

# Advice by reason code, for errors whose message does not include a next step.
NEXT_STEPS = {
    "JOB_NOT_FOUND": "'tenure job ls' lists the jobs of a tenant; use TENANT/NAME for another tenant's job",
    "JOB_REVISION_MISMATCH": "review the latest change, then apply again. To see who made it:\ntenure job history JOB",
    "NOT_ALLOWED": "'tenure auth whoami' shows your role. Operators use operator.sock in the data directory",
    "OCCURRENCE_NOT_FOUND": "to list the retained occurrences:\ntenure job occurrences JOB",
    "OCCURRENCE_NOT_HELD": "see 'tenure job held'. --as failed also gives up failed work",
    "RUN_NOT_FOUND": "'tenure runs' lists the current runs",
    "SWITCHED_OFF": "'tenure switch ls' shows what is stopped and why",
    "SWITCH_NOT_FOUND": "'tenure switch ls --all' lists active and recently ended switches",
    "SWITCH_STALE": "'tenure switch ls' shows the active switches",
    "SWITCH_STRONGER": "'tenure switch ls' shows the active switches",
    "TOKEN_INVALID": "check TENURE_TOKEN, or ask an operator for a new access token ('tenure help auth token create')",
}  # fmt: skip


# The command-line names of API fields, for error messages.
CLI_NAMES = {
    "from_wall_ms": "FROM", "to_wall_ms": "TO", "due_wall_ms": "TIME", "expires_after_ms": "--for", "run_id": "RUN",
    "to_revision": "--to", "to_session_id": "--to", "to_node_id": "NODE", "switch_id": "SWITCH", "job": "JOB",
    "name": "NAME", "from_revision": "--from", "subject_prefix": "--prefix", "schedule.cron": "--cron",
    "schedule.zone": "--zone", "node_id": "NODE", "for_ms": "--for", "ttl_ms": "--ttl",
    "shares": "the kind of quota",
}  # fmt: skip
OPTIONS = ("tenant", "reason", "actor", "payload", "attempt", "sequence", "result", "error", "token")
CLI_NAMES |= {name: f"--{name}" for name in OPTIONS}


class CliError(Exception):
    """An error with its message and exit status. ``todo`` tells the user what to do next."""

    def __init__(
        self,
        message: str,
        *,
        reason: str = "",
        status: int = REFUSED,
        todo: str = "",
        facts: Mapping[str, str] | None = None,
        retry_delay_ms: int = 0,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.retry_delay_ms = retry_delay_ms
        self.reason = reason
        self.status = status
        self.todo = todo
        self.facts = facts or {}
        self.took_effect = ""  # what has happened despite this error (writes.py)

    @property
    def outcome(self) -> str:
        return "indefinite" if self.status in (UNKNOWN, INTERRUPTED) else "definite"

    def as_json(self) -> str:
        todo = "\n".join(filter(None, (self.took_effect, self.todo)))
        error = {
            "reason": self.reason, "message": self.message, "outcome": self.outcome, "todo": todo,
            "retry_delay_ms": self.retry_delay_ms, "facts": dict(self.facts), "exit_status": self.status,
        }  # fmt: skip
        return display.as_json({"error": error}, ascii_only=True)

    def as_text(self) -> str:
        lines = [f"tenure: {self.message}" + (f" [{self.reason}]" if self.reason else "")]
        lines += format_facts(self.message, self.facts)
        # A usage error needs no verdict, and a command's own status has none.
        if verdict := self.took_effect or MEANING.get(self.status):
            lines.append(f"  {verdict}")
        if self.retry_delay_ms:
            lines.append(f"  trying again may help after {self.retry_delay_ms} ms")
        lines += [f"  {line}" for line in self.todo.split("\n") if line]
        # Indent continuation lines, which may come from another program. Lists of errors are already indented.
        return "\n".join(re.sub(r"\n(?! )", "\n  ", display.foreign(line, 0)) for line in lines)


class UsageError(CliError):
    """The command line is wrong, so nothing was tried."""

    def __init__(self, message: str, *, todo: str = "") -> None:
        super().__init__(message, reason="USAGE", status=USAGE, todo=todo)


def format_facts(message: str, facts: Mapping[str, str]) -> list[str]:
    """Format the error's details (``facts``), one per line and sorted by name. Omit those already in the message."""
    lines = []
    for name, value in sorted(facts.items()):
        if name == "field":
            value = cli_name(value)
        elif name in ("value", "allowed"):
            value = add_units(facts.get("field", ""), value)
        if not value:
            continue

        # A short value, such as "1", can appear in the message by chance.
        is_distinctive = len(value) >= MATCH_CHARS_MIN or name in MESSAGE_FACTS
        if is_distinctive and value.removesuffix("…") in message:
            continue

        if value.isdigit() and name.endswith("_wall_ms"):
            name = name.removesuffix("_wall_ms")
            value = display.wall(int(value))
        elif value.isdigit() and name.endswith("_ms"):
            name = name.removesuffix("_ms")
            value = rounded_duration(int(value))
        lines.append(f"  {name.replace('_', ' ')}: {value}")
    return lines


def cli_name(field: str) -> str:
    """Return the name by which the command line knows an API field."""
    return CLI_NAMES.get(field) or re.sub(r"^shares\[(\w+)]$", r"the quota \1", field)


def add_units(field: str, text: str) -> str:
    """If ``field`` is a duration, add units to the milliseconds in ``text``: "1000 to 5000" becomes "1s to 5s"."""
    if not field.endswith("_ms") or field.endswith("_wall_ms"):
        return text
    from sidecar.text.durations import AS_MS, write_duration

    text = text.replace(AS_MS, "")
    # Match a number that ends the text or a clause, or that starts a range.
    return re.sub(r"(?<!\S)\d+(?=$|[;,]| to \d)", lambda number: write_duration(int(number[0])), text)


def render(error: Exception, argv: Sequence[str]) -> int | None:
    """Print the error to standard error and return its exit status. Return None if the error is unexpected (a bug)."""
    failure = explain(error)
    if failure is None:
        return None
    print(failure.as_json() if json_wanted(argv) else failure.as_text(), file=sys.stderr)
    return failure.status


def json_wanted(argv: Sequence[str]) -> bool:
    """Return whether the arguments request JSON. Arguments after ``--`` belong to a child command and are ignored."""
    ours = argv[: argv.index("--")] if "--" in argv else argv
    return re.search(r" (--json|-o[ =]?json|--output[ =]json)( |$)", " ".join(["", *ours])) is not None


def explain(error: Exception) -> CliError | None:
    """Convert an expected error into a CliError. Return None for an unexpected one, which is a bug."""
    from sidecar.dev.errors import DevError

    if isinstance(error, FileError):
        return CliError(str(error), status=USAGE, reason=error.reason, todo=error.todo)
    if isinstance(error, UnicodeEncodeError):
        return UsageError(f"{error.object!a} is not UTF-8", todo="'locale' shows the terminal's encoding")
    if isinstance(error, CliError):
        return error
    if isinstance(error, DevError):
        return CliError(str(error))
    if isinstance(error, click.ClickException):
        path = error.ctx.command_path if isinstance(error, click.UsageError) and error.ctx is not None else "tenure"
        message = error.format_message().rstrip(".")
        return UsageError(message[:1].lower() + message[1:], todo=f"see '{path} --help'")
    if type(error).__module__ == "sidecar.config.loading":  # detect ConfigError without a slow import
        return CliError(str(error), status=USAGE, reason="CONFIG", todo=vars(error)["todo"])
    # Call explain_call only for errors of the client or gRPC. It imports gRPC, which is slow to load.
    if any(base.__module__.split(".")[0] in ("tenure", "grpc") for base in type(error).__mro__):
        return explain_call(error)
    return None


def explain_call(error: Exception) -> CliError | None:
    """Convert a client or gRPC error into a CliError. Return None for any other error."""
    import grpc
    from tenure._base.errors import TenureError, from_rpc_error

    if isinstance(error, grpc.RpcError) and isinstance(error, grpc.Call | grpc.aio.AioRpcError):
        error = from_rpc_error(error, error.trailing_metadata())
    if not isinstance(error, TenureError):
        return None
    field = error.facts.get("field", "")
    message = error.message
    if api.is_grpc_timeout(message):
        message = "the request timed out; --timeout allows more time"
    # If the message starts with an API field, use the name and the units of the command line instead.
    if rest := api.after_field(message, field):
        message = cli_name(field) + add_units(field, rest)
    return CliError(
        message, status=choose_exit_status(error), reason=error.reason,
        todo=suggest_next_step(error), retry_delay_ms=round(error.retry_delay * 1000), facts=error.facts,
    )  # fmt: skip


def choose_exit_status(error: TenureError) -> int:
    from tenure._base import errors

    if isinstance(error, errors.Unavailable):
        return UNREACHABLE
    if isinstance(error, errors.InvalidArgument):
        return USAGE
    return UNKNOWN if isinstance(error, errors.Indefinite) else REFUSED


def suggest_next_step(error: TenureError) -> str:
    from tenure._base import errors

    if isinstance(error, errors.ConnectError):  # its message already includes a next step
        if error.reason == "PLAINTEXT_REFUSED":
            return "pass --tls-ca, plus --tls-cert and --tls-key if the sidecar requires a client certificate"
        return ""
    if isinstance(error, errors.Unavailable):
        return "'tenure status' shows the node's state and its leader; --address selects another node"
    if isinstance(error, errors.Indefinite):
        return "check the current state before you repeat the command"
    step = NEXT_STEPS.get(error.reason, "")
    switch = error.facts.get("switch_id", "")
    if switch and error.reason in ("SWITCHED_OFF", "SWITCH_STRONGER"):
        clear = f"tenure switch clear {display.quote(switch)} --reason '...'"
        return f"{step}.\nUnless you set the switch yourself, only an operator can clear it:\n{clear}"
    return step
