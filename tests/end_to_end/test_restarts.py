"""Real sidecars restart from a snapshot in the two situations in which release 0.5.0 lost acknowledged writes.

Each situation runs with today's core, and with its bug put back, which the log's checksums must report.
"""

from __future__ import annotations

import contextlib
import re

import grpc
import pytest
from tenure.v1 import cluster_pb2, dedup_pb2, job_pb2, lease_pb2, switch_pb2

from sidecar.core.kernel.levels import LEVEL
from tests.services import work
from tests.services.api import DEADLINE_S, acquire, open_session, refused
from tests.services.cluster import Stubs
from tests.support.sidecars import all_ready, one, three
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

HOUR_MS = 3_600_000
KEYS = [f"order-{number}" for number in range(20)]
PATIENT = {"heartbeat_ms": 200, "election_min_ms": 3_000, "election_max_ms": 5_000}


async def drain_after_pause(stubs, worker, take_snapshot):
    queueing = {"overlap_policy": job_pb2.OVERLAP_POLICY_BUFFER_ALL, "buffer_max": 1_000}
    await work.apply(stubs, work.definition("job", retry={"initial_ms": 1}, **queueing))
    for _ in range(260):
        await work.trigger(stubs, "job")
    run = await work.assigned(worker)
    scope = {"scope": switch_pb2.SWITCH_SCOPE_JOB, "tenant": "default", "job": "job"}
    await work.set_switch(stubs, mode=switch_pb2.SWITCH_MODE_PAUSE, **scope)
    await worker.do(2, **work.fail(run))
    await wait_for_sweeps(stubs)
    await work.set_switch(stubs, mode=switch_pb2.SWITCH_MODE_DRAIN, **scope)
    await wait_for_sweeps(stubs)
    await take_snapshot()


async def wait_for_sweeps(stubs):
    """Let cluster time pass the retry's backoff and the slices of a sweep."""
    waiter, holder = await open_session(stubs), await open_session(stubs)
    await acquire(stubs, holder, holder)
    await refused(acquire(stubs, waiter, holder, wait_ms=200))


async def shorten_history(stubs, worker, take_snapshot):
    first_ms = (work.wall_ms() // HOUR_MS - 48) * HOUR_MS
    schedule = {"cron": "0 * * * *", "end_wall_ms": first_ms + 24 * HOUR_MS}

    async def backfill(hour):
        due_ms = first_ms + hour * HOUR_MS
        span = {"from_wall_ms": due_ms, "to_wall_ms": due_ms + 1}
        await stubs.job.BackfillJob(
            job_pb2.BackfillJobRequest(tenant="default", name="job", **span, **work.BY), timeout=DEADLINE_S
        )

    await work.apply(stubs, work.definition("job", schedule=schedule, history_count=9))
    for count, hour in enumerate(range(0, 24, 2), 1):
        await backfill(hour)
        run = await work.assigned(worker, count)
        await worker.do(count + 1, **(work.fail(run, retryable=False) if hour in (2, 12) else work.complete(run)))
    await take_snapshot()
    await work.apply(stubs, work.definition("job", schedule=schedule, history_count=1))
    await backfill(3)


BUGS = {drain_after_pause: "sweep-without-a-mark", shorten_history: "trim-in-order-of-arrival"}


@contextlib.asynccontextmanager
async def connected(node):
    stubs = Stubs(node.address)
    async with stubs.channel:
        yield stubs


@contextlib.asynccontextmanager
async def killed_after_writes(nodes, situation, *, has_bug):
    """Kill a follower, or the only node, after writes that follow its snapshot. Yield it, and the token of a lease."""
    async with contextlib.AsyncExitStack() as stack:
        for node in nodes:
            if has_bug:
                node.use_mutant(BUGS[situation])
            node.start()
            stack.callback(node.kill)
        await all_ready(nodes)
        nodes = sorted(nodes, key=lambda node: node.get("readyz")[1]["role"] != "leader")
        stubs, of_victim = [await stack.enter_async_context(connected(node)) for node in (nodes[0], nodes[-1])]
        await eventually(lambda: has_newest_level(stubs))

        async def take_snapshot():
            await work.get_job(of_victim, "job")  # waits until the node has caught up
            await of_victim.cluster.TakeSnapshot(cluster_pb2.TakeSnapshotRequest(), timeout=DEADLINE_S)

        worker = await stack.enter_async_context(work.worker(stubs, ["job"], ttl_ms=HOUR_MS))
        await situation(stubs, worker, take_snapshot)
        await open_session(stubs)
        token = await write_records(stubs, await open_session(stubs, ttl_ms=HOUR_MS))
        nodes[-1].kill()
        yield nodes[-1], token


async def write_records(stubs, session):
    """Take a lease and complete the records. Return the fencing token."""
    token = (await acquire(stubs, session, "leader")).token
    for key in KEYS:
        record = {"tenant": "default", "key": key, "session_id": session}
        await stubs.dedup.BeginRecord(dedup_pb2.BeginRecordRequest(**record), timeout=DEADLINE_S)
        await stubs.dedup.CompleteRecord(dedup_pb2.CompleteRecordRequest(**record, attempt=1), timeout=DEADLINE_S)
    return token


async def has_newest_level(stubs):
    status = await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=DEADLINE_S)
    return status.feature_level.level == LEVEL


async def check_nothing_is_lost(node):
    await node.ready()
    async with connected(node) as stubs:
        listed = await stubs.dedup.ListRecords(
            dedup_pb2.ListRecordsRequest(tenant="default", prefix="order-"), timeout=DEADLINE_S
        )
        assert {each.key: each.state for each in listed.records} == dict.fromkeys(
            KEYS, dedup_pb2.RECORD_STATE_COMPLETED
        )
        assert (await refused(acquire(stubs, await open_session(stubs), "leader"))).reason == "LEASE_HELD"


def has_logged(node, text):
    return any(text in line for line in node.lines())


def read_data(node):
    files = (path for path in node.settings["data_dir"].rglob("*") if path.is_file())
    return {path.name: path.read_bytes() for path in files if path.name not in ("lock", "log.sqlite3-shm")}


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("situation", BUGS)
async def test_restart_loses_nothing(tmp_path, situation, size):
    nodes = [one(tmp_path)] if size == 1 else list(three(tmp_path, **PATIENT).values())
    async with killed_after_writes(nodes, situation, has_bug=False) as (node, _):
        node.start()
        await check_nothing_is_lost(node)
        assert not has_logged(node, "does not match")


@pytest.mark.parametrize("situation", [pytest.param(drain_after_pause, marks=pytest.mark.gate), shorten_history])
async def test_single_node_with_a_bug_starts_only_when_told(tmp_path, situation):
    async with killed_after_writes([one(tmp_path)], situation, has_bug=True) as (node, token):
        before = read_data(node)
        for other_entry in (None, 2):
            node.settings["accept_mismatch"] = other_entry
            node.start()
            assert await node.ended() == 3
            assert read_data(node) == before

        node.settings["accept_mismatch"] = re.findall(r"TENURE_ACCEPT_MISMATCH=(\d+)", node.log.read_text())[-1]
        for lease in ("first", "second"):
            node.start()
            await node.ready()
            async with connected(node) as stubs:
                assert (await acquire(stubs, await open_session(stubs), lease)).token > token
                switches = await stubs.switch.ListSwitches(switch_pb2.ListSwitchesRequest(), timeout=DEADLINE_S)
                assert sum("may be lost" in each.reason for each in switches.switches) == 1
            node.kill()
            node.settings["accept_mismatch"] = None


async def test_follower_with_a_bug_is_repaired(tmp_path):
    nodes = list(three(tmp_path, **PATIENT).values())
    async with killed_after_writes(nodes, shorten_history, has_bug=True) as (node, _):
        node.start()
        await check_nothing_is_lost(node)
        assert has_logged(node, "does not match") and has_logged(node, "was replaced")
        assert re.search(r"^tenure_state_differed_timestamp_seconds [1-9]", node.get("metrics")[1], re.MULTILINE)


async def test_follower_that_no_snapshot_repairs_answers_nothing(tmp_path):
    nodes = list(three(tmp_path, **PATIENT).values())
    async with killed_after_writes(nodes, drain_after_pause, has_bug=True) as (node, _):
        node.start()
        await eventually(lambda: has_logged(node, "repairs keep failing"), 90)
        await eventually(lambda: "tenure_state_differs 1.0" in (node.get("metrics")[1] or ""))
        await node.listening()
        async with connected(node) as stubs:
            stale = lease_pb2.GetLeaseRequest(tenant="default", name="leader", consistency="CONSISTENCY_LOCAL")
            for call in (open_session(stubs), stubs.lease.GetLease(stale, timeout=DEADLINE_S)):
                assert (await refused(call)).code is grpc.StatusCode.UNAVAILABLE
        for other in nodes:
            if other is not node:
                await check_nothing_is_lost(other)

        # The repairs made the leader take a snapshot, so it diverges at its restart too.
        others = (each for each in nodes if each is not node)
        leader, correct = sorted(others, key=lambda each: each.get("readyz")[1]["role"] != "leader")
        leader.kill()
        leader.start()
        await eventually(lambda: has_logged(correct, "no majority agrees"), 90)
        assert not has_logged(correct, "was replaced")
