"""A voter or relay outlives a broken stream before it shortens the session, also beside the previous release."""

from __future__ import annotations

import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from tenure.v1 import session_pb2, watch_pb2

from scripts import releases
from tests.services.api import agent
from tests.services.cluster import Stubs
from tests.upgrade.broken_sockets import assert_one_leader, has_workers, start_sidecars, with_wait
from tests.upgrade.cluster import STOP_S

pytestmark = pytest.mark.process

GRACE_MS = 300_000


@pytest.mark.parametrize("route", ["relay", "voter"])
async def test_break_before_sidecar_death_leaves_one_leader(route, tmp_path):
    await assert_one_leader([sys.executable, str(Path(__file__).with_name("cut_leader.py"))], route, tmp_path)


@pytest.mark.parametrize(("voter", "relay"), [("new", "none"), ("new", "new"), ("new", "old"), ("old", "new")])
async def test_recorded_wait_counts_towards_grace(voter, relay, tmp_path):
    old = releases.get(releases.LATEST)
    known = {"new": with_wait(2, tmp_path), "old": with_wait(2, tmp_path, old), "none": None}
    async with AsyncExitStack() as stack:
        _, address, stubs = await start_sidecars(stack, tmp_path, ["n1"], known[voter], known[relay])
        own = Stubs(address)
        async with own.channel, agent(own, ttl_ms=600_000, disconnect_grace_ms=GRACE_MS) as one:
            served = await one.do(1, serve_jobs={"jobs": ["work"], "slots": 1})
            await one.send()  # This is how a relay reports the end of a stream. From an agent, it means nothing.
            await one.acquire(2, "lease")
            assert await has_workers(stubs, 1)

        watch = watch_pb2.WatchRequest(
            tenant="default", from_revision=served.serve_jobs.revision, kinds=[watch_pb2.EVENT_KIND_SESSION_DETACHED]
        )
        detached = await anext(each.events[0] async for each in stubs.watch.Watch(watch, timeout=STOP_S) if each.events)
        request = session_pb2.GetSessionRequest(tenant="default", session_id=one.session)
        left_ms = (await stubs.session.GetSession(request, timeout=STOP_S)).session.deadline_ms - detached.cluster_ms
        assert left_ms < GRACE_MS
