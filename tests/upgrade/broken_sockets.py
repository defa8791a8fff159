"""A check that an election keeps one leader while its sockets break."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest
from tenure.v1 import job_pb2

from scripts import releases
from scripts.relays import relay_environment
from sidecar.dev.processes import tie_to_parent
from tests.services.api import acquire, get_lease, open_session, refused
from tests.services.cluster import Stubs
from tests.support import break_socket, sidecars
from tests.support.waiting import eventually
from tests.upgrade.cluster import CLUSTER_ID, NODES, NOW, STOP_S, cluster
from tests.upgrade.fleet import Worker


def with_wait(seconds, folder, release=NOW):
    """Return the release with a longer wait, so that a busy machine does not decide what happens during it."""
    code = f"from sidecar.services.calls import disconnects\ndisconnects.OUTLIVE_S = {seconds}\n"
    (folder / "sitecustomize.py").write_text(code)
    path = os.pathsep.join(filter(None, (str(folder), release.environment.get("PYTHONPATH"))))
    return replace(release, environment=release.environment | {"PYTHONPATH": path})


async def start_sidecars(stack, folder, names, voters, relay):
    """Return the sidecar for agents, its address, and stubs for the Raft leader. ``relay`` is a release, or None."""
    nodes = await stack.enter_async_context(cluster(folder / "c", names))
    nodes.with_relays = True
    await nodes.start_all(voters)
    await nodes.lead("n1")

    async def has_its_level():
        level = (await nodes.status(names[-1])).feature_level.level
        return level == releases.level_of(voters.version)

    await eventually(has_its_level, STOP_S)
    stubs = Stubs(nodes.address("n1"))
    await stack.enter_async_context(stubs.channel)
    spec = {"owner": "ann", "runbook_url": "https://example.com/work", "schedule": {"manual": {}}}
    job = {"tenant": "default", "name": "work", "spec": spec}
    jobs = job_pb2.ApplyJobsRequest(jobs=[job], actor="ann", reason="test")
    await stubs.job.ApplyJobs(jobs, timeout=STOP_S)
    if relay is None:
        return nodes.sidecars[names[-1]], nodes.address(names[-1]), stubs
    environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values()) | relay.environment
    process = await stack.enter_async_context(sidecars.running_relay("r", nodes.folder, environment))
    await process.voter()
    return process, process.address, stubs


async def get_job(stubs):
    return (await stubs.job.GetJob(job_pb2.GetJobRequest(tenant="default", name="work"), timeout=STOP_S)).job


async def has_workers(stubs, count):
    return (await get_job(stubs)).workers == count


async def assert_one_leader(program, route, folder):
    """Break a leader's socket, and kill its sidecar once the cluster knows. The leader then relies on its TTL."""
    if sys.platform != "linux":
        pytest.skip("breaking another process's socket needs Linux")
    patient = with_wait(600, folder)
    layout = (["n1"], NOW, patient) if route == "relay" else (NODES, patient, None)
    async with AsyncExitStack() as stack:
        sidecar, address, stubs = await start_sidecars(stack, folder, *layout)
        command = tie_to_parent([*program, address, sys.executable, "-I", break_socket.__file__, str(sidecar.pid)])
        process = await asyncio.create_subprocess_exec(
            *command, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
        )
        leader = Worker(process)
        stack.push_async_callback(leader.kill)
        token = await leader.report()
        standby = await open_session(stubs, ttl_ms=600_000)
        await eventually(lambda: has_workers(stubs, 1), STOP_S)

        assert await leader.do("break")
        await eventually(lambda: has_workers(stubs, 0), STOP_S)
        trigger = job_pb2.TriggerJobRequest(tenant="default", name="work", actor="ann", reason="test")
        await stubs.job.TriggerJob(trigger, timeout=STOP_S)
        job = await get_job(stubs)
        assert (job.pending, job.running) == (1, 0)
        await sidecar.kill()
        process.send_signal(signal.SIGCONT)

        await refused(acquire(stubs, standby, "poller", STOP_S, wait_ms=2_000))  # twice the grace period
        assert [each.token for each in (await get_lease(stubs, "poller")).holders] == [token]
