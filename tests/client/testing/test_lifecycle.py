"""The shared table of handlers and outcomes, for the three test doubles and a real sidecar."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any

import grpc.aio
import pytest
import tenure
from tenure import testing
from tenure.v1 import approval_pb2, approval_pb2_grpc, session_pb2, session_pb2_grpc

from tests.client.sidecar_helpers import working
from tests.client.testing.backends import JOB, outcome
from tests.client.testing.lifecycle_table import TABLE, Receiver, Row, scripted
from tests.support import sidecars
from tests.support.waiting import eventually


@pytest.fixture(scope="module")
def real() -> Iterator[sidecars.Process]:
    with sidecars.running_sync() as sidecar:
        yield sidecar


@pytest.mark.parametrize("backend", ["fake", pytest.param("real", marks=pytest.mark.process)])
@pytest.mark.parametrize("row", TABLE, ids=str)
@pytest.mark.gate
async def test_cluster_outcomes_match_lifecycle_table(row: Row, backend: str, request: pytest.FixtureRequest) -> None:
    name = f"n{uuid.uuid4().hex[:12]}"
    receiver = Receiver()
    waiting: list[tenure.Run] = []

    async def inject(run: tenure.Run) -> None:
        waiting.append(run)

    async def start_worker() -> None:
        worker = await stack.enter_async_context(tenure.connect(cluster.address))
        worker.job(name)(scripted(row, inject, receiver))
        await stack.enter_async_context(working(worker, finish_timeout=0))

    async with AsyncExitStack() as stack:
        cluster = stack.enter_context(testing.cluster()) if backend == "fake" else request.getfixturevalue("real")
        client = await stack.enter_async_context(tenure.connect(cluster.address))
        await client.apply_job(name, **JOB, retry_initial=0, **row.options)
        await start_worker()
        await client.trigger_job(name)
        await eventually(lambda: waiting or not row.fault)
        if row.fault == "kill":
            await client.set_switch("kill", "incident", job=name)
        elif row.fault == "crash":
            await close_session(cluster.address, waiting[0].session_id)
            await start_worker()
        elif backend == "real" and "ask=" in row.script and row.attempts > 1:
            await approve(cluster.address, name)
        ended = await outcome(client, name)
    assert (ended.state, ended.reason, ended.held, ended.attempt) == (row.state, row.reason, row.held, row.attempts)
    assert receiver.sent == row.sent


async def approve(address: str, job: str) -> None:
    async with grpc.aio.insecure_channel(address) as channel:
        stub = approval_pb2_grpc.ApprovalServiceStub(channel)

        async def list_requests() -> list[approval_pb2.Approval]:
            request = approval_pb2.ListApprovalsRequest(tenant="default", job=job)
            return list((await stub.ListApprovals(request, timeout=30)).approvals)

        await eventually(list_requests)
        (asked,) = await list_requests()
        decision = approval_pb2.DecideApprovalRequest(
            tenant="default", approval_id=asked.approval_id, decision="DECISION_APPROVE", actor="test", reason="test"
        )
        await stub.DecideApproval(decision, timeout=30)


async def close_session(address: str, session_id: str) -> None:
    """End a session without its client's help, as if the process had died."""
    async with grpc.aio.insecure_channel(address) as channel:
        request = session_pb2.CloseSessionRequest(tenant="default", session_id=session_id)
        await session_pb2_grpc.SessionServiceStub(channel).CloseSession(request, timeout=30)


@pytest.mark.gate
@pytest.mark.parametrize("row", TABLE, ids=str)
async def test_run_helper_outcomes_match_lifecycle_table(row: Row) -> None:
    receiver = Receiver()
    handler = scripted(row, lambda run: run.checkpoint("here"), receiver)
    tenure.Agent("shop").job("test", **JOB, **row.options)(handler)
    faults: Any = {f"{row.fault}_after": 1} if row.fault else {}
    # `run` counts every attempt against its limit, and calls an error that has used them all "retrying".
    used_up = row.reason == "attempts used up"
    ended = await testing.run(handler, attempts=row.attempts - row.replays if used_up or row.replays else 9, **faults)
    names = {"cancelled": "stopped", "unknown": "held" if row.held else "crashed"}
    assert (ended.state, ended.attempts) == ("retrying" if used_up else names.get(row.state, row.state), row.attempts)
    assert (receiver.sent, ended.spent.tokens) == (row.sent, row.tokens)


@dataclass
class Scenario:
    attempts: int = 0
    receiver: Receiver = field(default_factory=Receiver)
    struck: bool = False  # the fault has struck where the script has it


class NotStruck(Exception):
    """Leaves the script in a scenario that has its fault elsewhere."""


@pytest.mark.parametrize("row", TABLE, ids=str)
@pytest.mark.gate
def test_explore_attempt_counts_match_lifecycle_table(row: Row) -> None:
    outbox: list[str] = []
    scenarios: list[Scenario] = []

    async def inject(run: tenure.Run) -> None:
        scenarios[-1].struck = True
        await run.checkpoint("here")
        scenarios[-1].struck = False
        raise NotStruck

    async def handler(run: tenure.Run) -> None:
        scenarios[-1].attempts = run.attempt
        if run.attempt <= row.attempts:
            with suppress(NotStruck):
                await scripted(row, inject, scenarios[-1].receiver)(run)
        outbox.append("ann")

    tenure.Agent("shop").job("test", **JOB, **row.options)(handler)
    # The simulated operator settles the doubt of an effect that was tried, and leaves every other hold.
    is_settled = row.reason == "effect_in_doubt" and not row.sent
    # The handler makes no effect after its script. That holds it again, unless it has caught the effect's error.
    recovers = is_settled and "doubt" in row.script
    fails = pytest.raises(AssertionError, match="fails without any interruption")
    with nullcontext() if row.state == "succeeded" or row.fault or recovers else fails:
        testing.explore(
            handler,
            effects={"email": outbox},
            setup=lambda: scenarios.append(Scenario()),
            faults=[row.fault or "crash"],
            attempts=row.options.get("attempts_max", 3),
        )
    matching = [each for each in scenarios if each.struck] if row.fault else scenarios[:1]
    # The simulated operator resolves a doubt right after the attempt that caused it, and so continues the occurrence.
    continued = is_settled and row.attempts == 1
    assert {each.attempts for each in matching} == {row.attempts + continued}


async def test_killed_run_is_not_retried_after_a_crash() -> None:
    async def handler(run: tenure.Run) -> None:
        await run.checkpoint("begun")

    ended = await testing.run(handler, kill_after=1, crash_after=1, attempts=3)
    assert (ended.state, ended.attempts) == ("crashed", 1)
