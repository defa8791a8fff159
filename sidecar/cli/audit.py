"""``tenure audit``: show the audit log."""

from __future__ import annotations

from typing import Annotated

from sidecar.cli.switches.scopes import has_explicit_tenant
from sidecar.cli.terminal import calls, sidecar_clock
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Option
from sidecar.cli.terminal.options import Limit, duration
from sidecar.cli.terminal.stubs import audit_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display
from sidecar.text.wrapping import shorten

ARGUMENT_COLUMNS = 60  # --json has more


@calling
async def audit(
    target: Target,
    since: Annotated[float, duration("--since", help="How far back to look.", show_default="7d")] = 7 * 86_400,
    object: Annotated[str, Option("--object", metavar="NAME", help="Only changes to this job, lease or key.")] = "",
    kind: Annotated[str, Option("--kind", metavar="CALL", help="Only this call, such as DeleteJob or SetSwitch.")] = "",
    person: Annotated[str, Option("--person", metavar="NAME", help="Only changes by this identity or actor.")] = "",
    limit: Limit = 0,
) -> None:
    """Show the audit log, newest first, for all tenants or for --tenant.

    The log covers changes by people and programs, including rejected requests, and is kept after a job is deleted. The
    column 'who' is the authenticated identity, and 'as' is the name that the caller gave with --actor.
    """
    request = audit_pb2.ListChangesRequest(
        tenant=target.tenant if has_explicit_tenant() else "",
        object=object,
        call=kind,
        person=person,
    )
    async with target.channel() as channel:
        await sidecar_clock.adopt(target, channel)
        request.since_wall_ms = max(0, sidecar_clock.now_ms() - int(since * 1_000))
        found = await calls.fetch_all(target, request, "changes", channel, limit=limit)
    headings = ("when (UTC)", "who", "as", "from", "what", "object", "outcome", "why")
    calls.print_list(
        target, found, headings, map(_format_row, found), empty="no matching changes", extra=("from", "as")
    )


def _format_objects(change: audit_pb2.Change) -> str:
    names = ", ".join(change.objects[:3])
    if len(change.objects) > 3:
        names += f" and {len(change.objects) - 3} more"
    if not change.tenant:
        return names or "the fleet"
    return f"{change.tenant}/{names}" if names else f"tenant {change.tenant}"


def _format_row(change: audit_pb2.Change) -> tuple[str, ...]:
    detail = f"{change.detail} {shorten(change.arguments, ARGUMENT_COLUMNS)}".strip()
    done = f"done ({detail})" if detail else "done"
    return (
        display.wall(change.wall_ms)[:19],
        change.identity,
        change.actor or "-",
        change.address,
        change.call,
        _format_objects(change),
        change.refusal or done,
        change.reason or "-",
    )
