"""The texts about elections and their families that the API, the CLI and webhooks share."""

from __future__ import annotations

from typing import TYPE_CHECKING

from sidecar.text.display import pluralize
from sidecar.text.shell import Shell

if TYPE_CHECKING:
    from tenure.v1.election_pb2 import ElectionFamily
    from tenure.v1.lease_pb2 import Lease

START_OR_RETIRE = "Start a replica. If the election is no longer needed, delete it and any checkpoint"


def retire_command(tenant: str, name: str, shell: Shell | None = None) -> str:
    return (shell or Shell("default")).command_on("lease retire", tenant, name, " --reason unused")


def list_troubled_command(tenant: str, prefix: str, shell: Shell | None = None) -> str:
    command = (shell or Shell("default")).command_on("lease ls", tenant, prefix)
    return f"{command} | grep -E 'no leader|stalled|failing'"


def name_or_family(lease: Lease) -> str:
    """Return ``connector:*`` for an election that stands for its family, and otherwise the lease's name."""
    return f"{lease.election.family.prefix}*" if lease.election.family.size else lease.name


def describe_spread(family: ElectionFamily) -> str:
    """Return a text such as ``10,000 elections on 3 replicas, 3,301 to 3,366 each``."""
    size = f"{family.size:,} elections"
    if not family.led:
        return f"{size}, none led"
    led = "" if family.led == family.size else f", {family.led:,} led"
    fewest = "" if family.led_min == family.led_max else f"{family.led_min:,} to "
    each = f", {fewest}{family.led_max:,} each" if family.replicas > 1 else ""
    return f"{size}{led} on {pluralize(family.replicas, 'replica')}{each}"
