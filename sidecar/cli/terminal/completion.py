"""Shell completion for the names of jobs, leases, switches, runs and sessions, fetched from the sidecar."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from importlib import import_module

import click

from sidecar.cli.terminal.commands import inherit_root_options
from sidecar.cli.terminal.dev_cluster import choose_target
from sidecar.cli.terminal.target import CONNECTION_OPTIONS, Target

TIMEOUT_S = 1.0
OFFERED_MAX = 200
# For each kind of name: its proto file, the plural in the name of its list RPC, and the field that holds the name.
KINDS = {
    "job": ("job", "Jobs", "name"), "run": ("job", "Runs", "run_id"), "lease": ("lease", "Leases", "name"),
    "switch": ("switch", "Switches", "switch_id"), "session": ("session", "Sessions", "session_id"),
}  # fmt: skip


def name_completer(kind: str) -> Callable[[click.Context, click.Parameter, str], list[str]]:
    """Return a completion callback for ``Argument`` or ``Option`` that lists names of the given kind."""

    def names(context: click.Context, _: click.Parameter, begun: str) -> list[str]:
        # Offer no names on an error. A message would be printed into the middle of the user's command line.
        with contextlib.suppress(Exception):
            inherit_root_options(context)
            given = {name: context.params[name] for name in ("tenant", *CONNECTION_OPTIONS)}
            target = choose_target(Target(json=True, timeout=TIMEOUT_S, **given), context)
            return asyncio.run(fetch_names(target, kind, begun))
        return []

    return names


async def fetch_names(target: Target, kind: str, incomplete: str) -> list[str]:
    """Return the names of this kind that start with the typed text. Only a job's name can start with TENANT/."""
    tenant = ""
    slash = ""
    prefix = incomplete
    if kind == "job" and "/" in incomplete:
        tenant, slash, prefix = incomplete.partition("/")

    # Derive the RPC from the kind. For jobs, it is JobService.ListJobs.
    file, plural, field = KINDS[kind]
    messages = import_module(f"tenure.v1.{file}_pb2")
    stubs = import_module(f"tenure.v1.{file}_pb2_grpc")
    request = getattr(messages, f"List{plural}Request")(tenant=tenant or target.tenant, page_size=OFFERED_MAX)
    if kind == "switch":
        request.tenant = ""  # Offer the switches of all tenants, because a switch id is unique without its tenant.
    if "prefix" in request.DESCRIPTOR.fields_by_name:
        request.prefix = prefix
    async with target.channel() as channel:
        stub = getattr(stubs, f"{file.capitalize()}ServiceStub")(channel)
        response = await getattr(stub, f"List{plural}")(request, timeout=target.timeout)

    names = [getattr(item, field) for item in getattr(response, plural.lower())]
    found = [f"{tenant}{slash}{name}" for name in names if name.startswith(prefix)]
    # The shell automatically inserts the prefix that all candidates share. If there are more pages, the name that the
    # user wants may not have that prefix. So add the text typed so far (or "...") as a candidate, which leaves the
    # shell nothing to insert.
    return [incomplete or "...", *found] if response.next_page_token else found
