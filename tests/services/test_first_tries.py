"""The API reports an effect's inputs and its first try, and the test doubles report the same."""

from __future__ import annotations

import itertools
import json
from typing import Any

import pytest
from tenure.testing._fake.history import first_run
from tenure.testing._fake.store import Store
from tenure.v1 import dedup_pb2, job_pb2

from scripts.source_files import ROOT
from sidecar.core.kernel.levels import LEVEL
from tests.cli.agent import Agent
from tests.services.api import DEADLINE_S, open_session, refused
from tests.services.cluster import Cluster, Stubs
from tests.services.work import apply, definition, machine, trigger
from tests.support.waiting import eventually

CHAINS = json.loads((ROOT / "clients/conformance/try_chains.json").read_text())["chains"]
ENDINGS: dict[str, dict[str, Any]] = {
    "timeout": {"retryable": True},
    "rejected": {"retryable": True, "rejected": True},
    "settled": {"in_doubt": True},
}


def build_begin(run: job_pb2.Run, inputs: str, option: str = "") -> dedup_pb2.BeginRecordRequest:
    stands_for = "earlier" if option == "hold" else ""
    return dedup_pb2.BeginRecordRequest(
        tenant="default",
        session_id=run.session_id,
        key=f"{run.idempotency_key}-pay",
        owner_loss=dedup_pb2.OWNER_LOSS_POLICY_UNKNOWN if option == "once" else dedup_pb2.OWNER_LOSS_POLICY_RETRY,
        placement=dedup_pb2.Placement(
            job_scope=option != "unscoped", stands_for=stands_for, arguments=inputs[:128], inputs=inputs
        ),
    )


class Real:
    def __init__(self, stubs: Stubs, runs: dict[str, job_pb2.Run]) -> None:
        self.dedup = stubs.dedup
        self.runs = runs

    async def begin(self, name: str, inputs: str, option: str = "") -> dedup_pb2.Record:
        return (await self.dedup.BeginRecord(build_begin(self.runs[name], inputs, option), timeout=DEADLINE_S)).record

    async def end(self, record: dedup_pb2.Record, ending: str) -> None:
        about: dict[str, Any] = {"tenant": "default", "key": record.key, "attempt": record.attempt}
        fail = dedup_pb2.FailRecordRequest(**about, session_id=record.owner_session_id, **ENDINGS[ending])
        await self.dedup.FailRecord(fail, timeout=DEADLINE_S)
        if ending == "settled":
            retry = dedup_pb2.ResolveRecordRequest(**about, resolution=dedup_pb2.RESOLUTION_RETRY, reason="checked")
            retry.actor = "ann"
            await self.dedup.ResolveRecord(retry, timeout=DEADLINE_S)


class Double:
    def __init__(self) -> None:
        self._store = Store(now_ms=itertools.count(1).__next__)
        self.runs = {name: first_run("refund", job_pb2.JobSpec(), 0, number) for number, name in enumerate("abc", 1)}
        for run in self.runs.values():
            self._store.announce_progress(run)

    async def begin(self, name: str, inputs: str, option: str = "") -> dedup_pb2.Record:
        run = self.runs[name]
        return self._store.begin(build_begin(run, inputs, option), "default", "s1", run).record

    async def end(self, record: dedup_pb2.Record, ending: str) -> None:
        stored = self._store.records[record.key]
        self._store.fail(stored, dedup_pb2.FailRecordRequest(**ENDINGS[ending]))
        if ending == "settled":
            self._store.resolve(stored, dedup_pb2.ResolveRecordRequest(resolution=dedup_pb2.RESOLUTION_RETRY))


@pytest.fixture
async def real(cluster: Cluster) -> Real:
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs()
    await apply(stubs, definition("refund", overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW, concurrent_max=3))
    runs = {}
    for name in "abc":
        await trigger(stubs, "refund")
        agent = Agent(stubs.job, await open_session(stubs, ttl_ms=600_000), "default", stubs.dedup)
        runs[name] = await agent.claim("refund")
    return Real(stubs, runs)


@pytest.mark.parametrize("chain", CHAINS)
async def test_sidecar_and_double_report_the_first_try(real: Real, chain: str) -> None:
    for backend in (real, Double()):
        for line in CHAINS[chain]:
            tried, first = line.split(" -> ")
            name, inputs, ending, *option = tried.split()
            first_name, first_inputs = first.split()
            record = await backend.begin(name, inputs, *option)
            first_key = "" if first_name == name else f"{backend.runs[first_name].idempotency_key}-pay"
            reported = (record.first_key, record.placement.arguments, record.placement.inputs)
            assert reported == (first_key, first_inputs, first_inputs), (backend, line)
            await backend.end(record, ending)


async def test_every_view_of_a_record_has_its_first_try(real: Real) -> None:
    inputs = "x" * 2_048
    first = await real.begin("a", inputs)
    await real.end(first, "timeout")
    taken = await real.begin("b", "other")
    running = await real.begin("c", "other")
    done = dedup_pb2.CompleteRecordRequest(
        tenant="default", key=taken.key, session_id=taken.owner_session_id, attempt=taken.attempt
    )
    await real.dedup.CompleteRecord(done, timeout=DEADLINE_S)
    get = dedup_pb2.GetRecordRequest(tenant="default", key=taken.key)
    read = await real.dedup.GetRecord(get, timeout=DEADLINE_S)
    ls = dedup_pb2.ListRecordsRequest(tenant="default", prefix=taken.key)
    listed = await real.dedup.ListRecords(ls, timeout=DEADLINE_S)
    views = [taken, running, await real.begin("b", ""), await real.begin("c", ""), read.record, *listed.records]
    assert [(each.key, each.first_key, each.placement.inputs) for each in views] == [(taken.key, first.key, inputs)] * 6


async def test_inputs_have_a_limit(real: Real) -> None:
    request = build_begin(real.runs["a"], "x" * 2_049)
    assert "placement.inputs" in (await refused(real.dedup.BeginRecord(request, timeout=DEADLINE_S))).message
