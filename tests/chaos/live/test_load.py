"""The load: its plan, what is noted of it, and agent processes beside a real sidecar."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from pathlib import Path

import msgspec
import pytest
import tenure
from msgspec.structs import replace
from tenure.v1 import job_pb2, job_pb2_grpc

from chaos.checking import check_history
from chaos.history import Belief, Header, History, Operation, join, read_lines
from chaos.live import schedule
from chaos.live.agents import Agents
from chaos.live.capacity import best_rate
from chaos.live.load import Starts
from chaos.live.recorder import Recorder
from chaos.live.requests import Access
from chaos.live.schedule import AgentsError, Schedule
from chaos.live.workload import Workload, arrivals
from tests.support import sidecars
from tests.support.waiting import eventually

OPERATION = Operation(
    client="a1.1", number=1, action="acquire", subject="lease/x", node="n1", intended_us=0, start_us=0
)


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"rate_per_s": 0}, r"> 0.*\$\.rate_per_s"),
        ({"clients": 0}, r">= 1.*\$\.clients"),
        ({"mix": {"leases": -1}}, r">= 0.*\$\.mix\.leases"),
        ({"rate": 5}, "unknown field `rate`"),
        ({"ttl_ms": 600, "disconnect_grace_ms": 700}, "at most ttl_ms, 600"),
        ({"mix": dict.fromkeys(("leases", "records", "looks", "stale_looks", "switches"), 0)}, "only zeros"),
    ],
)
def test_out_of_range_workload_setting_is_rejected_by_name(given: dict[str, object], told: str) -> None:
    with pytest.raises(msgspec.ValidationError, match=told):
        msgspec.convert(given, Workload)


def test_the_plan_is_drawn_from_the_seed_and_keeps_its_rate() -> None:
    workload = Workload(rate_per_s=100, ramp_to_per_s=300, ramp_ms=10_000)
    first, again = (list(itertools.islice(arrivals(workload, 2, random.Random(7)), 4_000)) for _ in range(2))
    assert first == again
    growing = sum(at_s < 10 for at_s in first)
    steady = sum(10 <= at_s < 20 for at_s in first)
    assert 900 < growing < 1_100, "half of 200 a second on average: two processes share the rate"
    assert 1_350 < steady < 1_650


async def test_arrivals_go_to_idle_clients_then_queue_then_are_dropped() -> None:
    starts = Starts(backlog_max=1, now_us=lambda: 99)
    free = asyncio.create_task(starts.to_begin())
    ending = asyncio.create_task(starts.to_end())
    await asyncio.sleep(0)
    for intended_us in (1, 2, 3, 4):
        starts.arrive(intended_us)
    assert (await ending, await free, await starts.to_begin(), starts.dropped) == (1, 2, 3, 1)
    free = asyncio.create_task(starts.to_begin())
    ending = asyncio.create_task(starts.to_end())
    await asyncio.sleep(0)
    starts.end()
    assert (await free, await ending, await starts.to_begin(), await starts.to_end()) == (None, 99, None, 99)


def test_best_rate_is_the_peak_of_answered_requests() -> None:
    """Ten a second, then thirty for three seconds, then none; who was told of nothing counts for nothing."""
    ends_us = [second * 1_000_000 + number for second in range(6) for number in range(30 if second > 2 else 10)]
    answered = [replace(OPERATION, outcome="done", end_us=end_us) for end_us in ends_us]
    assert best_rate([*answered, *[replace(OPERATION, end_us=5)] * 500]) == 30


HELD = tenure.LeaseHeld("", reason="LEASE_HELD", facts={"token": "7"})
HELD_HERE = tenure.LeaseHeld("", reason="LEASE_HELD", facts={"token": "7", "local": "true"})
SESSION_LOST = tenure.SessionLost("", reason="SESSION_NOT_FOUND")


@pytest.mark.parametrize(
    ("action", "error", "outcome", "state", "token"),
    [
        ("acquire", HELD, "refused", "held", 7),
        ("acquire", HELD_HERE, "refused", "held_here", 0),
        ("acquire", tenure.OperationTimeout("", reason="CLIENT_TIMEOUT"), "unknown", "", 0),
        # What it has done ended with the session, and may have been seen before.
        ("acquire", SESSION_LOST, "unknown", "", 0),
        ("complete", SESSION_LOST, "refused", "", 0),
        ("complete", asyncio.CancelledError(), "unknown", "", 0),
    ],
)
async def test_failed_call_is_recorded_as_definite_only_if_certain(
    tmp_path: Path, action: str, error: BaseException, outcome: str, state: str, token: int
) -> None:
    async def fail() -> None:
        raise error

    recorder = Recorder(tmp_path, "a1", 0)
    operation = replace(OPERATION, action=action)
    with pytest.raises(type(error)):
        await recorder.record_call(operation, fail(), lambda _: {})
    recorder.close()
    first, last = read_lines(tmp_path / "a1.jsonl")
    assert isinstance(last, Operation)
    assert first == operation
    assert (last.outcome, last.state, last.token) == (outcome, state, token)
    assert last.end_us is not None


class Lease:
    token = 5
    session_id = "s"
    valid = True
    safe_until = 0.0


def test_recorded_lease_ownership_ends_on_release_or_expiry(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path, "a1", 0)
    lease = Lease()
    lease.safe_until = tenure.now() + 60
    believed = recorder.believe("a1.1", "lease/x", lease)
    assert believed.line.until_us > recorder.now_us() + 59_000_000
    lease.safe_until += 60
    recorder.refresh_beliefs()
    assert believed.line.until_us > recorder.now_us() + 119_000_000
    recorder.end_belief(believed)
    assert believed.line.until_us <= recorder.now_us()

    lost = recorder.believe("a1.2", "lease/x", lease)
    lease.valid = False
    lease.safe_until = tenure.now() - 1
    recorder.refresh_beliefs()
    recorder.believe("a1.3", "lease/x", lease)
    recorder.close()
    told = {line.client for line in read_lines(tmp_path / "a1.beliefs.jsonl") if isinstance(line, Belief)}
    assert told == {"a1.1", "a1.2"}, "the third was told of its lease when that was over"
    assert lost.line.until_us == lost.line.from_us, "its safe-until had passed before anybody looked"


def history_of(agents: Agents, started_us: int) -> History:
    return join([Header(scenario="test", started_wall_ms=0, started_us=started_us, nodes=("n1",)), *agents.records()])


@pytest.mark.process
async def test_killed_and_stopped_agents_leave_a_history(tmp_path: Path) -> None:
    sidecar = sidecars.one(tmp_path)
    sidecar.start()
    started_us = time.monotonic_ns() // 1_000
    workload = Workload(rate_per_s=100, processes=2, clients=16, sessions=2, plain_clients=2, jobs=1, ttl_ms=1_000)
    agents = Agents({"n1": f"unix:{sidecar.socket}"}, workload, tmp_path / "run", started_us=started_us)
    try:
        await sidecar.ready()
        async with agents:
            assert agents.names() == ["a1", "a2"]
            await eventually(lambda: agents.holder("lease/post"), what="somebody at the post")
            victim = agents.holder("lease/post")
            assert agents.holds(victim)
            await agents.kill(victim)
            (other,) = agents.names()
            await eventually(lambda: agents.holder("lease/post") == other, what="the other one at the post")
            agents.pause(other)
            await eventually(lambda: agents.holder("lease/post") == "a3", 30, "a new process at the post")
            agents.resume(other)
            await eventually(agents.holder, what="work")
            assert agents.problem() == ""
    finally:
        sidecar.kill()
    assert agents.problem() == ""
    history = history_of(agents, started_us)
    lives = {life.name: life.how for life in history.processes}
    assert lives == {victim: "killed", other: "stopped", "a3": "stopped"}
    done = {each.action for each in history.operations if each.outcome == "done"}
    assert {"acquire", "release", "look", "begin", "complete", "read"} <= done
    post = [belief for belief in history.beliefs if belief.subject == "lease/post"]
    assert len({belief.client.partition(".")[0] for belief in post}) == 3
    assert all(one.until_us <= next_one.from_us for one, next_one in itertools.pairwise(post)), post
    assert history.due_times
    assert {each.outcomes for each in history.due_times} == {("succeeded",)}
    # An agent that was killed between a part and its checkpoint leaves that part to be made again.
    parts = {(each.due_ms, each.part) for each in history.effects}
    assert len(parts) == len(history.due_times) * workload.job_parts
    assert check_history(history).findings == ()


@pytest.mark.process
async def test_permanently_lost_cluster_still_gets_a_verdict(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedule, "UNREACHABLE_S", 0.5)
    sidecar = sidecars.one(tmp_path)
    sidecar.start()
    started_us = time.monotonic_ns() // 1_000
    workload = Workload(rate_per_s=20, clients=4, sessions=1, jobs=1, ttl_ms=1_000)
    agents = Agents({"n1": f"unix:{sidecar.socket}"}, workload, tmp_path / "run", started_us=started_us)
    try:
        await sidecar.ready()
        async with agents:
            await eventually(lambda: agents.holder("job/work-0"), what="work for the job")
            sidecar.kill()
    finally:
        sidecar.kill()
    assert agents.unanswered
    assert agents.names() == []
    history = history_of(agents, started_us)
    assert {each.outcomes for each in history.due_times} == {()}
    assert ("unread", "slow") in {(finding.kind, finding.count) for finding in check_history(history).findings}


@pytest.mark.process
async def test_jobs_of_killed_run_expire_and_next_run_removes_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedule, "READ_EVERY_S", 0.1)
    monkeypatch.setattr(schedule, "ENDS_AFTER_MS", 5_000)
    monkeypatch.setattr(schedule, "ABANDONED_AFTER_MS", 0)
    sidecar = sidecars.one(tmp_path)
    sidecar.start()
    address = f"unix:{sidecar.socket}"
    workload = Workload(jobs=1)
    request = job_pb2.ListJobsRequest(tenant="default")

    async def ends_ms() -> dict[str, int]:
        async with Access().channel(address) as channel:
            told = await job_pb2_grpc.JobServiceStub(channel).ListJobs(request, timeout=10)
        return {job.name: job.spec.schedule.end_wall_ms for job in told.jobs}

    try:
        await sidecar.ready()
        others = asyncio.all_tasks()
        await Schedule([address], Access(), "chaos-1-", workload).open()
        first_ms = (await ends_ms())["chaos-1-work-0"]
        await eventually(lambda: time.time() * 1_000 > first_ms, what="the first end")
        assert (await ends_ms())["chaos-1-work-0"] > first_ms, "it is prolonged while the run lives"
        for task in asyncio.all_tasks() - others:
            task.cancel()
        end_ms = max((await ends_ms()).values())
        await eventually(lambda: time.time() * 1_000 > end_ms + 1, what="the end of the schedule")
        following = Schedule([address], Access(), "chaos-2-", workload)
        await following.open()
        assert {name[: len("chaos-n-")] for name in await ends_ms()} == {"chaos-2-"}
        await following.remove(10)
        assert await ends_ms() == {}
    finally:
        sidecar.kill()


@pytest.mark.parametrize(
    ("address", "told"),
    [("unix:/nowhere/n1.sock", "there is no such socket"), ("n1", "use unix:"), ("10.0.0.1:7000", "in plain text")],
)
async def test_unreachable_cluster_is_reported_immediately(tmp_path: Path, address: str, told: str) -> None:
    agents = Agents({"n1": address}, Workload(), tmp_path / "run", started_us=0)
    with pytest.raises(AgentsError, match=told):
        await agents.__aenter__()
    assert agents.names() == []
