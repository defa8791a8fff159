"""``tenure tenant``: show each tenant's usage, and set its quotas and default webhooks."""

from __future__ import annotations

from typing import Annotated

from sidecar.cli.terminal import calls
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument, Option, integer_parser
from sidecar.cli.terminal.failures import UsageError
from sidecar.cli.terminal.options import Actor, Reason
from sidecar.cli.terminal.stubs import tenant_pb2
from sidecar.cli.terminal.target import Target

TARGET = "A webhook URL, or the name of a job to trigger."
# The tenants in one table. Further tenants continue in another table, so that the lines fit a terminal.
COLUMNS_MAX = 4


@calling
async def list_(target: Target) -> None:
    """List each tenant's usage against its quota, or against the cluster's limit if it has no quota.

    Watches and observers are those of the node that responds.
    """
    response: tenant_pb2.ListTenantsResponse = await calls.send(target, tenant_pb2.ListTenantsRequest())
    if target.json:
        target.print(calls.as_dict(response))
        return

    tenants = (*response.tenants, response.cluster)
    _print_usage(target, tenants)
    _print_webhooks(target, tenants)


def _print_usage(target: Target, tenants: tuple[tenant_pb2.Tenant, ...]) -> None:
    """Print a column for each tenant, and a row for each kind of resource. Many tenants take several tables."""
    cells = [{use.kind: f"{use.used}/{use.most}" for use in tenant.uses} for tenant in tenants]
    kinds = dict.fromkeys(kind for column in cells for kind in column)
    names = [tenant.tenant or "total" for tenant in tenants]
    for start in range(0, len(tenants), COLUMNS_MAX):
        shown = slice(start, start + COLUMNS_MAX)
        if start:
            print()
        rows = [(kind, *(column.get(kind, "-") for column in cells[shown])) for kind in kinds]
        target.print_table(("used/max", *names[shown]), rows)


def _print_webhooks(target: Target, tenants: tuple[tenant_pb2.Tenant, ...]) -> None:
    rows = []
    for tenant in tenants:
        for event in tenant.hooks.DESCRIPTOR.fields:
            if receiver := getattr(tenant.hooks, event.name):
                rows.append((tenant.tenant or "the fleet", event.name, receiver))
    if rows:
        print()
        target.print_table(("tenant", "event", "notifies"), rows)


@calling
async def share(
    target: Target,
    name: Annotated[str, Argument("TENANT", help="'*' sets the default for tenants without their own quotas.")],
    reason: Reason,
    actor: Actor,
    shares: Annotated[
        list[str] | None,
        Argument(
            "KIND=MAX ...",
            help="A quota, such as jobs=500. Most kinds that 'tenure tenant ls' lists can have one, and so can "
            "'requests' (changes per second and node). Give no quotas to restore the defaults.",
        ),
    ] = None,
) -> None:
    """Set a tenant's quotas. This replaces all of its previous quotas.

    A quota can only lower the cluster's maximum. If the tenant already exceeds a new quota, nothing is deleted.
    """
    request = tenant_pb2.SetTenantSharesRequest(
        tenant="" if name == "*" else name, actor=actor, reason=reason, request_id=calls.new_request_id()
    )
    for each in shares or ():
        kind, _, maximum = each.partition("=")
        try:
            request.shares[kind] = integer_parser(0, None)(maximum)
        except ValueError as error:
            message = f"{each!r} is not a valid quota: write KIND=MAX, such as jobs=500"
            raise UsageError(message) from error
    response: tenant_pb2.SetTenantSharesResponse = await calls.send(target, request)
    calls.print_result(target, response, f"set: {', '.join(shares or ['the default quotas'])}")


@calling
async def hooks(
    target: Target,
    name: Annotated[str, Argument("TENANT", help="'*' for the whole fleet.")],
    reason: Reason,
    actor: Actor,
    on_failure: Annotated[str, Option("--on-failure", metavar="TARGET", help=TARGET)] = "",
    on_missed: Annotated[str, Option("--on-missed", metavar="TARGET", help=f"{TARGET} Also for late jobs.")] = "",
    on_recovery: Annotated[str, Option("--on-recovery", metavar="TARGET", help=TARGET)] = "",
) -> None:
    """Set the default webhooks for jobs that define none. This replaces all of the tenant's defaults."""
    request = tenant_pb2.SetTenantHooksRequest(
        tenant="" if name == "*" else name,
        hooks=tenant_pb2.Hooks(on_failure=on_failure, on_missed=on_missed, on_recovery=on_recovery),
        actor=actor,
        reason=reason,
        request_id=calls.new_request_id(),
    )
    response = await calls.send(target, request)
    has_hooks = any((on_failure, on_missed, on_recovery))
    calls.print_result(target, response, "set" if has_hooks else "the default webhooks are removed")
