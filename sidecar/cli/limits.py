"""``tenure limit``: manage the rate and concurrency limits that all replicas share, such as those of an API."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from sidecar.cli.terminal import calls, output
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.options import Actor, AllTenants, Reason, duration
from sidecar.cli.terminal.stubs import Channel, limit_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display
from sidecar.text.durations import rounded_duration

Name = Annotated[str, Argument("LIMIT", help="The limit's name.")]
Fleet = Annotated[bool, Option("--fleet", help="Select a limit that all tenants share.")]


@calling
async def list_(target: Target, everywhere: AllTenants = False) -> None:
    """List the limits of the tenant and the fleet, with their usage and any holds."""
    request = limit_pb2.ListLimitsRequest(tenant="" if everywhere else target.tenant)
    response: limit_pb2.ListLimitsResponse = await calls.send(target, request)
    rows = [
        (
            limit.name,
            limit.tenant or ", ".join(["all tenants", *_format_trust(limit)]),
            _format_usage(limit.used.runs_at_once, limit.bounds.runs_at_once),
            _format_usage(limit.used.starts_per_minute, limit.bounds.starts_per_minute),
            _format_usage(limit.used.requests_per_minute, limit.bounds.requests_per_minute),
            _format_usage(limit.used.tokens_per_minute, limit.bounds.tokens_per_minute),
            _format_holds(limit),
        )
        for limit in response.limits
    ]
    none = "there are no limits" if everywhere else f"tenant {target.tenant} has no limits"
    empty = f"{none}: 'tenure limit set --help' shows how to create one"
    headings = ("limit", "scope", "runs", "starts/min", "requests/min", "tokens/min", "backing off")
    calls.print_list(target, response.limits, headings, rows, empty=empty, extra=("backing off",))


def _format_holds(limit: limit_pb2.Limit) -> str:
    """Describe the hold that an operator has set, if any, and any other hold that lasts longer."""
    operator_hold = limit.operator_hold
    holds = []
    if operator_hold.remaining_ms:
        holds.append((operator_hold.remaining_ms, operator_hold.identity, operator_hold.actor, operator_hold.reason))
    if limit.held_for_ms > operator_hold.remaining_ms:
        holds.append((limit.held_for_ms, limit.held_identity, limit.held_by, limit.held_reason))

    # A reason is quoted, so that it cannot pass for a further hold.
    described = (
        f"for {rounded_duration(ms)} by {display.author(identity, actor)}: {display.as_json(reason)}"
        for ms, identity, actor, reason in holds
    )
    return "; ".join(described) or "-"


def _format_trust(limit: limit_pb2.Limit) -> list[str]:
    return [f"trusts {' '.join(limit.trusted_tenants)}"] if limit.trusted_tenants else []


def _format_usage(used: int, most: int) -> str:
    return f"{used}/{most}" if most else "-"


@calling
async def set_(
    target: Target,
    name: Name,
    reason: Reason,
    actor: Actor,
    runs: Annotated[int, Option("--runs", metavar="N", min=0, help="Concurrent runs.")] = 0,
    starts: Annotated[int, Option("--starts", metavar="N", min=0, help="Runs started per minute.")] = 0,
    requests: Annotated[
        int, Option("--requests", metavar="N", min=0, help="Requests per minute that handlers make.")
    ] = 0,
    tokens: Annotated[
        int, Option("--tokens", metavar="N", min=0, help="Model tokens per minute in those requests.")
    ] = 0,
    fleet: Fleet = False,
    trust: Annotated[
        list[str] | None,
        Option(
            "--trust",
            metavar="TENANT",
            help="With --fleet: a tenant whose 429s hold the limit for all tenants. Repeatable; '*' trusts all.",
        ),
    ] = None,
) -> None:
    """Set the concurrency and rates allowed for all jobs that use this limit. Give no bounds to remove the limit."""
    request = limit_pb2.SetLimitRequest(
        tenant="" if fleet else target.tenant,
        name=name,
        bounds=limit_pb2.Bounds(
            runs_at_once=runs, starts_per_minute=starts, requests_per_minute=requests, tokens_per_minute=tokens
        ),
        trusted_tenants=trust,
        actor=actor,
        reason=reason,
        request_id=calls.new_request_id(),
    )
    response = await calls.send(target, request)
    state = "set" if any((runs, starts, requests, tokens, trust)) else "removed"
    calls.print_result(target, response, f"limit {name} is {state}")


@calling
async def hold(
    target: Target,
    name: Name,
    time: Annotated[float, duration("--for", most=86_400, help="How long to hold, such as 30s. 0 ends the hold.")],
    reason: Reason,
    actor: Actor,
    fleet: Fleet = False,
) -> None:
    """Block new work that needs this limit for a given time. The limit then reopens gradually."""
    request = limit_pb2.HoldLimitRequest(
        tenant="" if fleet else target.tenant,
        name=name,
        for_ms=round(time * 1_000),
        actor=actor,
        reason=reason,
        request_id=calls.new_request_id(),
    )
    response = await calls.send(target, request)
    if target.json:
        target.print(calls.as_dict(response))
    elif not time:
        output.line(f"limit {name} is open again")
    elif response.held_for_ms > request.for_ms:
        output.line(
            f"limit {name} is backing off for {rounded_duration(response.held_for_ms)}: a longer hold was in place"
        )
    else:
        output.line(f"limit {name} is backing off for {rounded_duration(request.for_ms)}")


# ---- limits in job files


async def fetch_limits(
    target: Target, channel: Channel, tenants: Sequence[str]
) -> dict[tuple[str, str], limit_pb2.Limit]:
    """Return the limits of the given tenants and of the fleet, keyed by tenant and name."""
    requests = [limit_pb2.ListLimitsRequest(tenant=tenant) for tenant in tenants]
    listed = [await calls.send(target, request, channel) for request in requests]
    return {(limit.tenant, limit.name): limit for response in listed for limit in response.limits}


async def find_changes(
    target: Target, channel: Channel, wanted: Sequence[limit_pb2.Limit], *, dry_run: bool
) -> list[tuple[limit_pb2.Limit, str]]:
    """Return the limits in ``wanted`` that differ from the cluster's, each with a line that describes the change."""
    changed = []
    # A limit of the fleet has no tenant, and is listed together with those of any tenant.
    found = await fetch_limits(target, channel, sorted({limit.tenant or target.tenant for limit in wanted}))
    for limit in wanted:
        before = found.get((limit.tenant, limit.name), limit_pb2.Limit())
        old_settings = _format_settings(before)
        new_settings = _format_settings(limit)
        if old_settings == new_settings and before.source == limit.source:
            continue
        change = "changed" if old_settings else "created"
        if dry_run:
            change = f"would be {change}"
        changed.append((limit, f"limit {limit.name}: {change}, {new_settings}"))
    return changed


def _format_settings(limit: limit_pb2.Limit) -> str:
    bounds = [f"{field.name} {most}" for field, most in limit.bounds.ListFields()]
    return ", ".join(bounds + _format_trust(limit))


def build_request(limit: limit_pb2.Limit, actor: str, reason: str) -> limit_pb2.SetLimitRequest:
    return limit_pb2.SetLimitRequest(
        tenant=limit.tenant, name=limit.name, bounds=limit.bounds, trusted_tenants=limit.trusted_tenants, actor=actor,
        reason=reason, source=limit.source, request_id=calls.new_request_id(),
    )  # fmt: skip
