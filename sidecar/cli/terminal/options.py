"""Options that several commands share."""

from __future__ import annotations

import math
import os
from enum import StrEnum
from typing import Annotated, Any, Generic, TypeVar

from sidecar.cli.terminal.commands import Option
from sidecar.host.data_dirs import SYSTEM_DATA_DIR, default_data_dirs
from sidecar.text import durations

E = TypeVar("E", bound=StrEnum)


DEFAULT_SOCKET = "/run/tenure/tenure.sock"
DEFAULT_ADDRESS = f"unix:{DEFAULT_SOCKET}"
DEFAULT_TENANT = "default"
DEFAULT_TIMEOUT_S = 5.0
# Upper bound for durations. gRPC treats a deadline after the year 2262 as already expired.
DURATION_MAX_S = 36_500 * 86_400.0


class OutputFormat(StrEnum):
    """The output format. The default is text, with tables fitted to the width of the terminal."""

    TEXT = "text"
    WIDE = "wide"
    JSON = "json"
    YAML = "yaml"
    MARKDOWN = "markdown"  # only for 'job apply'


class OneOf(Generic[E]):
    """A parser for an option whose value is a member of an enum. It also provides shell completion."""

    def __init__(self, kind: type[E]) -> None:
        self._kind = kind

    def __call__(self, text: str) -> E:
        try:
            return self._kind(text.lower())
        except ValueError:
            raise ValueError(f"{text!r} is not one of {', '.join(self._kind)}") from None

    def complete(self, _: object, __: object, incomplete: str) -> list[E]:
        return [word for word in self._kind if word.startswith(incomplete)]


def duration(
    *names: str, least: float = 0, most: float = DURATION_MAX_S, forever: bool = False, **options: Any
) -> Option:
    """Return an option that parses ``10m``, ``1h30m`` or a plain number into seconds."""

    def parse(text: str) -> float:
        if forever and text.lower() in ("forever", "inf"):
            return math.inf
        try:
            value = float(text)
        except ValueError:
            value = durations.parse_duration(text) / 1_000
        if not least <= value <= most:
            limits = (durations.write_duration(round(limit * 1_000)) for limit in (least, most))
            raise ValueError(f"{text!r} is not allowed: {' to '.join(limits)}")
        return value

    return Option(*names, metavar="DURATION", parser=parse, **options)


def describe_system_sidecar(unreachable: str) -> str:
    """Warn against starting this user's single node beside the machine's sidecar. Return "" if there is no risk."""
    own = default_data_dirs()[0]
    if own == SYSTEM_DATA_DIR or unreachable != f"unix:{own}/operator.sock" or not os.path.exists(DEFAULT_SOCKET):
        return ""
    return (
        f"this machine has another sidecar at {DEFAULT_SOCKET}, and yours would be a second cluster; "
        f"to use that one, run this with sudo, or move {own} away"
    )


def local_sidecar() -> str:
    """Return the address of the local operator socket if this user may open it, and otherwise of the agent socket.

    This user's own ``serve --single`` comes first, even while it is down, so a restart never redirects a command.
    """
    data_dir = os.environ.get("TENURE_DATA_DIR")
    path = os.environ.get("TENURE_OPERATOR_SOCKET")
    own = default_data_dirs()[0]
    if not data_dir and not path and own != SYSTEM_DATA_DIR and os.path.isdir(own):
        return f"unix:{own}/operator.sock"
    path = path or f"{data_dir or SYSTEM_DATA_DIR}/operator.sock"
    return f"unix:{path}" if os.access(path, os.R_OK | os.W_OK) else DEFAULT_ADDRESS


Json = Annotated[bool, Option("--json", help="Print JSON, also for errors.")]
Output = Annotated[
    OutputFormat,
    Option(
        "-o", "--output", metavar="FORM", parser=OneOf(OutputFormat),
        help="json, yaml, or wide (all columns, even in a narrow terminal).",
    ),
]  # fmt: skip
_ADDRESS_HELP = "The sidecar: unix:/path/of/the.sock or host:port."
Address = Annotated[
    str,
    Option(
        "--address",
        envvar="TENURE_ADDRESS",
        default=local_sidecar,
        help=_ADDRESS_HELP,
        show_default="the local sidecar",
    ),
]
# The address option for commands that act as agents. It defaults to the agent socket, which grants fewer rights.
AgentAddress = Annotated[str, Option("--address", envvar="TENURE_ADDRESS", help=_ADDRESS_HELP)]
Tenant = Annotated[str, Option("--tenant", envvar="TENURE_TENANT", help="The tenant that names refer to.")]
Timeout = Annotated[float, duration("--timeout", least=0.001, help="How long to wait for each response.")]

Limit = Annotated[int, Option("--limit", min=0, help="Maximum number to show; 0 shows all.")]


AllTenants = Annotated[bool, Option("-A", "--all-tenants", help="Include all tenants that you may see.")]


def current_user() -> str:
    """Return the current user's name, or ``uid-N`` if it is unknown, as it can be in a container."""
    for name in ("USER", "LOGNAME"):
        if user := os.environ.get(name, "").strip():
            return user
    import getpass

    try:
        return getpass.getuser()
    except (KeyError, OSError):  # OSError from Python 3.13 on
        return f"uid-{os.getuid()}"


Actor = Annotated[
    str,
    Option(
        "--actor", envvar="TENURE_ACTOR", default=current_user, help="Your name, for the audit log.",
        show_default="the current user",
    ),
]  # fmt: skip
Reason = Annotated[str, Option("--reason", help="The reason, for the audit log.")]


ToRevision = Annotated[
    int, Option("--to", metavar="REVISION", min=0, help="The revision to restore.", show_default="the previous one")
]
EndedSince = Annotated[
    str, Option("--since", metavar="WHEN", help="Only those that ended since then: a duration (2h) or a time.")
]
