"""A forwarder between an agent and its sidecar never causes two holders, with this or the previous release."""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import grpc
import pytest
from tenure.v1 import session_pb2

from scripts import releases
from scripts.relays import relay_environment
from scripts.releases import Release
from sidecar.dev.processes import tie_to_parent
from tests.support import sidecars
from tests.support.forwarder import Forwarder, forwarding
from tests.support.waiting import eventually
from tests.upgrade.cluster import CLUSTER_ID, NOW, STOP_S, cluster, program_environment
from tests.upgrade.fleet import Worker, start

pytestmark = pytest.mark.process

HOLDER = str(Path(__file__).with_name("holder.py"))
FAULTS = (Forwarder.die, Forwarder.close_one_side, Forwarder.half_close)
# The holder's TTL is ten minutes and its grace period one second. More time than this means that the TTL applies.
LONG_S = 60


@asynccontextmanager
async def holding(release: Release, addresses: Sequence[str]) -> AsyncIterator[tuple[Worker, list[str]]]:
    """Run holder.py, and yield it with its session ids."""
    process = await asyncio.create_subprocess_exec(
        *tie_to_parent([sys.executable, HOLDER, *addresses]), env=os.environ | program_environment(release),
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    holder = Worker(process)
    try:
        yield holder, await holder.report()
    finally:
        await holder.kill()


async def seconds_left_after_detach(address: str, session: str) -> float:
    """Wait until a session has lost its stream, and return how long the cluster still keeps it."""
    found = session_pb2.Session()

    async def detached(channel: grpc.aio.Channel) -> bool:
        nonlocal found
        request = session_pb2.ListSessionsRequest(tenant="default", page_size=1_000)
        listed = await sidecars.sessions(channel).ListSessions(request, timeout=STOP_S)
        assert not listed.next_page_token
        found = next((each for each in listed.sessions if each.session_id == session), session_pb2.Session())
        return not found.connected

    async with grpc.aio.insecure_channel(address) as channel:
        await eventually(partial(detached, channel), STOP_S, f"session {session} has no stream")
    return found.remaining_ms / 1000


async def test_a_session_behind_a_failed_forwarder_keeps_its_ttl(tmp_path: Path) -> None:
    async with cluster(tmp_path / "c", ["n1"]) as nodes, AsyncExitStack() as stack:
        nodes.with_relays = True
        await start(nodes, NOW)
        targets = {"voter": nodes.address("n1")}
        environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values())
        for name, release in (("relay", NOW), ("old-relay", releases.get(releases.LATEST))):
            running = sidecars.running_relay(name, nodes.folder, {**environment, **release.environment})
            relay = await stack.enter_async_context(running)
            await relay.voter()
            targets[name] = relay.address
        cases = list(itertools.product(targets, ("tcp", "unix"), FAULTS))

        for release in (NOW, releases.get(releases.LATEST)):
            paths = [tmp_path / f"{release.name}-{n}" if case[1] == "unix" else None for n, case in enumerate(cases)]
            forwarders = [
                await stack.enter_async_context(forwarding(targets[case[0]], path))
                for case, path in zip(cases, paths, strict=True)
            ]
            async with holding(release, [each.address for each in forwarders]) as (holder, sessions):
                for (_, _, fault), forwarder in zip(cases, forwarders, strict=True):
                    fault(forwarder)
                for case, session in zip(cases, sessions, strict=True):
                    assert await seconds_left_after_detach(targets["voter"], session) > LONG_S, (release.name, case)
                for case, left_s in zip(cases, await holder.do("report"), strict=True):
                    if release is NOW:  # The client has been told that its TTL applies.
                        assert left_s > LONG_S, case
