"""Workers with stuck handlers or a blocked event loop, against the fake sidecar."""

from __future__ import annotations

import threading

import pytest
import tenure
from tenure.v1 import election_pb2 as pb

from tests.client.jobs.sick import HANG_S, in_own_loop, stalls
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("impatient")


@pytest.mark.gate
async def test_stuck_slots_are_replaced_within_bounds(server, monkeypatch):
    monkeypatch.setattr("tenure._jobs.worker.SPARE_SLOTS_MIN", 2)
    agent = tenure.Agent("stuck", server.address)
    cure = threading.Event()
    started = []
    agent.job("*")(lambda run: started.append(run.run_id) or cure.wait(HANG_S))

    async def get_stuck(slots, **fields):
        before = len(server.served)
        run = server.assign(server.served[-1][0], **fields)
        await eventually(lambda: run.run_id in started)
        server.lose(run)
        await eventually(lambda: (pb.STALL_CAUSE_IGNORED_STOP, "", run.job) in stalls(server))
        await eventually(lambda: len(server.served) > before and server.served[-1][2] == slots)

    async with in_own_loop(agent, cure):
        await eventually(lambda: server.served)
        await get_stuck(slots=1, attempt=1)
        await get_stuck(slots=1, attempt=2)
        _, report = await server.until_reported(server.assign(server.served[-1][0], attempt=3))
        assert report.worker_stopped and report.nothing_done
        await get_stuck(slots=0, job="other", attempt=3)
        cure.set()
        await eventually(lambda: server.served[-1][2] == 1 and not stalls(server))


@pytest.mark.parametrize("has_plain", [False, True])
async def test_blocked_loop_hands_back_unstarted_runs(server, has_plain):
    agent = tenure.Agent("blocked", server.address, slots=3)
    cure = threading.Event()
    started = []
    if has_plain:
        agent.job("plain")(lambda run: None)

    @agent.job("digest")
    async def digest(run):
        started.append(run.run_id)
        cure.wait(HANG_S)

    async with in_own_loop(agent, cure):
        await eventually(lambda: server.served)
        healthy = server.served[-1]
        blocker, waiting, late = (server.assign(healthy[0], attempt=attempt) for attempt in (6, 1, 6))
        _, report = await server.until_reported(waiting)
        assert report.worker_stopped and report.nothing_done
        _, jobs, slots = server.served[-1]
        assert (list(jobs), slots) == ((["plain"], 3) if has_plain else (["digest"], 0))
        await eventually(lambda: stalls(server) == [(pb.STALL_CAUSE_BLOCKED_LOOP, "", "digest")])
        cure.set()
        await eventually(lambda: server.served[-1] == healthy and not stalls(server))
        await eventually(lambda: server.reported(blocker) == server.reported(late) == ["complete"])
    assert started == [blocker.run_id, late.run_id]
