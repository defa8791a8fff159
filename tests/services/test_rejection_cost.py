"""A rejection costs the same, however large the state is. Every unary method is called with wrong arguments."""

import sys

import grpc
import pytest
from google.protobuf.json_format import ParseDict
from google.protobuf.message_factory import GetMessageClass
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.kernel.levels import LEVEL
from tests.services.api import DEADLINE_S, Refusal, acquire, open_session
from tests.services.work import apply, definition, machine, propose_all
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SMALL = 60
OF_OPERATORS = {"actor": "me", "reason": "test"}
COMMON = {
    "tenant": "default", "token": 1, "attempt": 7, "run_id": "r1", "due_wall_ms": 1_800_000_000_000, "to_revision": 9,
    "switch_id": "sw1", "approval_id": "a1", "link": "a1.b", "to_session_id": "s0-0", "to_node_id": "n9",
    "resolution": 1, "decision": 1, "scope": "SWITCH_SCOPE_JOB", "mode": 1, "for_ms": 1_000,
}  # fmt: skip
# An operator may set the cost of a run that has none, and no index holds such runs.
SEARCHES = {("SettleRun", "RUN_NOT_FOUND")}


async def grow(cluster, holder, start, end):
    """Add jobs, occurrences, sessions, leases, waiters, records and events."""
    await apply(cluster.stubs(), *(definition(f"j{n}") for n in range(start, end)))
    for n in range(start, end):
        waiter = await open_session(cluster.stubs(), ttl_ms=300_000)
        await propose_all(
            cluster,
            [
                c.AcquireLease(tenant="default", name=f"l{n}", session=holder),
                c.AcquireLease(tenant="default", name="used", session=waiter, wait_ms=600_000, waiter=f"w{n}"),
                c.BeginRecord(tenant="default", key=f"k{n}", session=holder),
                c.TriggerJob(tenant="default", name="used", **OF_OPERATORS),
            ],
        )


async def count_rejection(call, request):
    """Return the reason of a call's rejection and the lines that it takes outside Raft, or None if it succeeds."""
    lines = 0

    def trace(*_):
        nonlocal lines
        lines += 1
        return trace

    def enter(frame, *_):
        module = frame.f_globals.get("__name__", "")
        return trace if module.startswith(("sidecar.core", "sidecar.services")) else None

    before = sys.gettrace()
    sys.settrace(enter)
    try:
        await call(request.SerializeToString(), timeout=DEADLINE_S)
    except grpc.aio.AioRpcError as error:
        return Refusal(error).reason, lines
    finally:
        sys.settrace(before)
    return None


async def sweep(cluster, session, fresh):
    """Return the fewest lines of each rejection. Background tasks add to some tries."""
    channel = cluster.stubs().channel
    costs = {}
    for operation in cluster[0].api.operations.values():
        method = operation.method
        if method.server_streaming or method.name in ("CloseSession", "DeleteJob", "SetTenantShares"):
            continue
        call = channel.unary_unary(f"/{method.containing_service.full_name}/{method.name}")
        for name in (fresh, "used"):
            for caller in ({"session_id": session}, {"session_id": "s0-0"}, OF_OPERATORS):
                values = {**COMMON, **caller, "name": name, "job": name, "key": name}
                if method.name == "SetSwitch" and name == "used":
                    continue
                request = ParseDict(values, GetMessageClass(method.input_type)(), ignore_unknown_fields=True)
                if method.name == "ApplyJobs":
                    request.jobs.append(definition(name))
                for _ in range(3):
                    if not (found := await count_rejection(call, request)):
                        break
                    reason, lines = found
                    case = (method.name, reason, name == "used", *caller.values())
                    costs[case] = min(lines, costs.get(case, lines))
    return costs


async def test_rejection_costs_the_same_in_a_tenfold_state(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs()
    holder, stranger = [await open_session(stubs, ttl_ms=300_000) for _ in range(2)]
    await acquire(stubs, holder, "used")
    await apply(stubs, definition("used"))
    await propose_all(cluster, [c.BeginRecord(tenant="default", key="used", session=holder)])
    proposer = cluster[0].runtime.proposer
    usual = machine(cluster).limits
    full = replace(usual, sessions_max=1, leases_max=1, records_max=1, jobs_max=1, occurrences_max=1)

    async def set_limits(limits):
        proposer.fit_limits = lambda _: limits
        await eventually(lambda: machine(cluster).limits == limits)

    measured = []
    for start, end in ((0, SMALL), (SMALL, 10 * SMALL)):
        await set_limits(usual)
        await grow(cluster, holder, start, end)
        await set_limits(full)
        measured.append(await sweep(cluster, stranger, f"missing{start}"))
    small, large = measured
    assert len({reason for _, reason, *_ in large}) >= 20
    grown = {case: (lines, large[case]) for case, lines in small.items() if large.get(case, 0) > 1.2 * lines + 50}
    assert {case[:2] for case in grown} <= SEARCHES, grown
