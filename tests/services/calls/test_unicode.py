"""One name means one thing, in whatever Unicode form it is written."""

from __future__ import annotations

import unicodedata

import pytest
from tenure.v1 import dedup_pb2, job_pb2, lease_pb2

from sidecar.core import commands
from sidecar.core.jobs import specification
from tests.services.api import DEADLINE_S, acquire, agent, open_session, refused
from tests.services.cluster import Cluster
from tests.services.work import BY, apply, definition, get_job, machine, worker

pytestmark = pytest.mark.asyncio(loop_scope="module")

APART = unicodedata.normalize("NFD", "café")
ONE = unicodedata.normalize("NFC", "café")


async def test_lease_name_is_normalized_in_unary_and_stream_calls(shared: Cluster) -> None:
    stubs = shared.stubs()
    first = await open_session(stubs)
    second = await open_session(stubs)
    await acquire(stubs, first, ONE)
    assert (await refused(acquire(stubs, second, APART))).reason == "LEASE_HELD"
    async with agent(stubs) as streaming:
        result = await streaming.do(1, acquire_lease=lease_pb2.AcquireLeaseRequest(name=APART))
        assert result.error.detail.reason == "LEASE_HELD"


async def test_keys_and_job_names_are_normalized(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs)
    outcomes = []
    for key in (APART, ONE):
        begin = dedup_pb2.BeginRecordRequest(tenant="default", key=key, session_id=session)
        outcomes.append((await stubs.dedup.BeginRecord(begin, timeout=DEADLINE_S)).outcome)
    assert outcomes[0] == dedup_pb2.BEGIN_OUTCOME_NEW != outcomes[1]
    await apply(stubs, definition(APART))
    assert (await get_job(stubs, ONE)).name == ONE
    async with worker(stubs, [APART]) as one:
        assert machine(shared).worker(one.session).jobs == (ONE,)


async def test_unnormalized_stored_name_is_found_in_both_forms(shared: Cluster) -> None:
    """As release 0.1.0 has stored it."""
    stubs = shared.stubs()
    proposer = shared[0].runtime.proposer
    schedule = specification.Schedule(kind=specification.ScheduleKind.MANUAL)
    spec = specification.JobSpec(owner="team", runbook_url="https://r", schedule=schedule)
    job = commands.JobDefinition(tenant="default", name=f"old-{APART}", spec=spec)
    await proposer.propose(commands.ApplyJobs(jobs=(job,), actor="me"), timeout_ms=5_000)
    assert [(await get_job(stubs, f"old-{form}")).name for form in (ONE, APART)] == [job.name] * 2
    await stubs.job.DeleteJob(job_pb2.DeleteJobRequest(tenant="default", name=f"old-{ONE}", **BY), timeout=DEADLINE_S)
    assert machine(shared).job("default", job.name) is None
