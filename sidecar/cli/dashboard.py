"""``tenure dashboard``: print a link that signs in to the dashboard."""

from __future__ import annotations

from typing import Annotated

from sidecar.cli import auth
from sidecar.cli.auth import Everywhere, Role
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Option
from sidecar.cli.terminal.dashboard_url import At, find_dashboard
from sidecar.cli.terminal.options import Actor, OneOf, duration
from sidecar.cli.terminal.target import Target
from sidecar.text.link_tokens import generate_link_name


@calling
async def dashboard(
    target: Target,
    actor: Actor,
    at: At = "",
    role: Annotated[
        Role, Option("--role", parser=OneOf(Role), metavar="|".join(Role), help="The role that the link grants.")
    ] = Role.OPERATOR,
    everywhere: Everywhere = False,
    lasts: Annotated[float, duration("--for", least=1, help="How long the link is valid.", show_default="1h")] = 3_600,
) -> None:
    """Print a dashboard link that allows changes. Without such a link, the dashboard is read-only."""
    url = await find_dashboard(target, at)
    name = generate_link_name()
    token, result = await auth.make_token(
        target, name, role, "a link to the dashboard", actor, lasts, everywhere=everywhere
    )
    link = f"{url}/#token={token}"
    if target.json:
        target.print({"link": link, "token": name})
        return
    print(link)
    auth.print_token_scope(target, result)
    flags = target.tenant_flag() + target.connection_flags
    target.print_notice(f"to end it sooner: tenure auth token revoke {name} --reason 'no longer needed'{flags}")
