"""Real nodes keep their writes although the log holds a drain that feature level 5 replays wrongly."""

import asyncio
import contextlib
import re
import sys

import pytest
from tenure.v1 import cluster_pb2

from scripts import releases
from sidecar.dev.processes import base_environment
from tests.end_to_end.test_members import site as site
from tests.end_to_end.test_restarts import (
    HOUR_MS,
    check_nothing_is_lost,
    connected,
    drain_after_pause,
    has_logged,
    write_records,
)
from tests.services import work
from tests.services.api import DEADLINE_S, open_session
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

FINISH = ("cluster", "upgrade", "--finish", "--reason", "a test")
SNAPSHOT = ("cluster", "snapshot")


def environment_of(release):
    return base_environment() | (releases.get(release).environment if release else {})


async def restart(node, release=None):
    node.kill()
    node.start(environment=environment_of(release))
    await node.ready()


async def run_cli(node, release, *arguments):
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "sidecar", *arguments, "--address", node.address, "--timeout", "60",
        env=environment_of(release),
    )  # fmt: skip
    assert await process.wait() == 0


async def read_status(node):
    async with connected(node) as stubs:
        return await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=DEADLINE_S)


@contextlib.asynccontextmanager
async def after_the_drain(site, release):
    """Yield a node of ``release`` whose snapshot and later entries give another state than it has."""
    node = site.make("n1")
    await restart(node, "0.5.0")

    async def has_level_5():
        return (await read_status(node)).feature_level.level == 5

    await eventually(has_level_5)
    await restart(node, release)
    async with connected(node) as stubs, work.worker(stubs, ["job"], ttl_ms=HOUR_MS) as worker:
        await drain_after_pause(stubs, worker, lambda: run_cli(node, release, *SNAPSHOT))
        await open_session(stubs)
        yield node


async def write_after(node, command):
    """Write in a session from before the command. Its id has the revision, so a wrong replay loses the writes."""
    async with connected(node) as stubs:
        session = await open_session(stubs, ttl_ms=HOUR_MS)
        await command
        await write_records(stubs, session)


async def until_snapshot_after(node, index):
    async def has_new_snapshot():
        return (await read_status(node)).snapshot_index > index

    await eventually(has_new_snapshot)


async def check_growth_loses_nothing(site):
    for name in ("n2", "n3"):
        site.start(name)
    await site.grow("n2", "n3")
    for node in site.nodes.values():
        await check_nothing_is_lost(node)
    assert not any(has_logged(site.nodes[name], "does not match") for name in ("n2", "n3"))


async def test_snapshot_before_the_stop_saves_the_writes(site):
    async with after_the_drain(site, "0.5.0") as node:
        async with connected(node) as stubs:
            await write_records(stubs, await open_session(stubs, ttl_ms=HOUR_MS))
        await run_cli(node, "0.5.0", *SNAPSHOT)
        await restart(node)
    await check_growth_loses_nothing(site)


async def test_upgrade_through_release_9_loses_nothing(site):
    async with after_the_drain(site, "0.9.0") as node:
        old_index = (await read_status(node)).snapshot_index
        await write_after(node, run_cli(node, "0.9.0", *FINISH))
        await until_snapshot_after(node, old_index)
        await restart(node)
    await check_nothing_is_lost(node)


async def test_first_raise_saves_the_state_of_a_wrong_replay(site):
    async with after_the_drain(site, "0.5.0") as node:
        old_index = (await read_status(node)).snapshot_index
        await restart(node)
    await write_after(node, until_snapshot_after(node, old_index))
    await restart(node)
    await check_growth_loses_nothing(site)


async def test_growth_after_a_wrong_replay_loses_nothing(site):
    async with after_the_drain(site, "0.6.0") as node:
        await restart(node, "0.6.0")
    await write_after(node, run_cli(node, "0.6.0", *FINISH))
    await run_cli(node, "0.6.0", *SNAPSHOT)
    await restart(node)
    await check_growth_loses_nothing(site)


async def test_growth_after_an_accepted_mismatch_loses_nothing(site):
    async with after_the_drain(site, "0.6.0") as node:
        await write_after(node, run_cli(node, "0.6.0", *FINISH))
        node.kill()
    node.start()
    assert await node.ended() == 3
    node.settings["accept_mismatch"] = re.findall(r"TENURE_ACCEPT_MISMATCH=(\d+)", node.log.read_text())[-1]
    await restart(node, "0.6.0")
    await write_after(node, run_cli(node, "0.6.0", "resume", "--fleet", "--reason", "a test"))
    await restart(node)
    await check_growth_loses_nothing(site)
