"""Lookups and formatting for the commands that show who holds a lease and who waits for it."""

from __future__ import annotations

from sidecar.cli.terminal import failures, job_helpers, stale
from sidecar.cli.terminal.stubs import Channel, lease_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display
from sidecar.text.elections import describe_spread, name_or_family
from sidecar.text.replicas import format_replica

_STATES = {"pause": "paused", "drain": "draining", "kill": "killed"}


async def get_lease(target: Target, channel: Channel, tenant: str, name: str) -> lease_pb2.GetLeaseResponse:
    request = lease_pb2.GetLeaseRequest(tenant=tenant, name=name)
    response: lease_pb2.GetLeaseResponse = await stale.call(target, channel, request)
    return response


async def is_listed(target: Target, channel: Channel, tenant: str, name: str) -> bool:
    """Return whether the lease is in use, is an election, or is stopped by a switch of its own."""
    # GetLease succeeds even for an unused name, so use the list. An exact match is the first name with the prefix.
    request = lease_pb2.ListLeasesRequest(tenant=tenant, prefix=name, page_size=1)
    response = await stale.call(target, channel, request)
    return any(each.name == name for each in response.leases)


async def is_only_lease(target: Target, channel: Channel, tenant: str, name: str) -> bool:
    """Return whether a JOB argument means a lease, because no job has that name."""
    import grpc

    if not await is_listed(target, channel, tenant, name):
        return False
    try:
        await job_helpers.get_job(target, channel, tenant, name)
    except grpc.RpcError as error:
        failure = failures.explain_call(error)
        if failure is None or failure.reason != "JOB_NOT_FOUND":
            raise
        return True
    return False


def format_switch(lease: lease_pb2.Lease) -> str:
    """Return a text such as ``killed by switch k12``, or "" if no switch covers the lease."""
    return f"{_STATES.get(lease.switch_mode, 'stopped')} by switch {lease.switch_id}" if lease.switch_id else ""


def summarize(lease: lease_pb2.Lease) -> str:
    if lease.election.HasField("family"):
        return display.one_line(f"{lease.tenant}/{name_or_family(lease)}: {describe_spread(lease.election.family)}")
    holders = []
    for holder in lease.holders:
        state = "stopping on" if holder.killed_by else "held by"
        holders.append(f"{state} {format_replica(holder)}")
    if unlisted := lease.holder_count - len(holders):
        holders.append(f"and {unlisted} more")
    parts = (format_switch(lease), ", ".join(holders) or "no holder", f"{lease.waiter_count} waiting")
    return display.one_line(f"{lease.tenant}/{lease.name}: {'; '.join(filter(None, parts))}")
