"""Find the dashboard's URL for a link that carries a secret. A guessed URL could hand the secret to another program."""

from __future__ import annotations

from typing import Annotated

from sidecar.cli.terminal import calls
from sidecar.cli.terminal.commands import Option
from sidecar.cli.terminal.failures import CliError
from sidecar.cli.terminal.stubs import cluster_pb2
from sidecar.cli.terminal.target import Target

At = Annotated[
    str,
    Option("--at", metavar="URL", envvar="TENURE_PAGE", help="The dashboard's URL.", show_default="the sidecar's own"),
]


async def find_dashboard(target: Target, at: str) -> str:
    """Return ``at`` if it is given, and otherwise the dashboard URL that the sidecar reports.

    Raise CliError if the sidecar reports no URL, or if that URL may not lead to the dashboard from this machine.
    """
    if at:
        return at.rstrip("/")
    status: cluster_pb2.GetStatusResponse = await calls.send(target, cluster_pb2.GetStatusRequest())
    node = status.node_id
    dashboard = status.dashboard
    todo = "pass --at with the URL at which your browser reaches the dashboard"
    if not dashboard.url:
        why = f"the dashboard of {node} has no usable address: {dashboard.problem}"
        todo = "correct that and restart the sidecar, or pass --at with the URL of a dashboard that works"
    elif not dashboard.caller_is_local:
        why = (
            f"{node} serves its dashboard at {dashboard.url} on its own machine. This command reached {node} over TCP "
            "or through a relay, so that URL may lead to another program here"
        )
    else:
        return dashboard.url
    raise CliError(f"no link was created: {why}", reason="NO_DASHBOARD", todo=todo)
