"""The warning of an overloaded voter, which names its busiest caller."""

from __future__ import annotations

from sidecar.observability.overload import WAIT_LONG_S, Source
from sidecar.services.calls.rejection import shorten
from sidecar.services.runtime import Runtime

RUNBOOK = "docs/operate/runbook-sidecars.md#overload"
# Keeps the warning within the length that a health report can carry.
CALLER_BYTES_MAX = 140


def describe_overload(runtime: Runtime) -> str:
    waited_s = runtime.overload.longest_wait_s
    sign = f"calls wait up to {waited_s:.1f} s" if waited_s > WAIT_LONG_S else "it has no idle CPU time"
    busiest = runtime.overload.find_busiest()
    if busiest is None:
        cause = f"It serves {len(runtime.streams)} agents"
    else:
        cause = f"Its busiest caller is {shorten(_describe_caller(runtime, busiest), CALLER_BYTES_MAX)}"
    return f"{runtime.settings.node_id} is overloaded: {sign}. {cause}; see {RUNBOOK}"


def _describe_caller(runtime: Runtime, source: Source) -> str:
    tenant = f" in tenant {source.tenant}" if source.tenant else ""
    if not source.session:
        return f"{source.method}{tenant}, from {source.client}"
    row = runtime.proposer.machine.session(source.session)
    agent = f", agent {row.agent or 'without a name'} on {row.host or 'an unknown host'}" if row else ""
    return f"session {source.session}{tenant}{agent}"
