"""A leader's checkpoint on real sidecars: through relays of both releases, a restart and a restore."""

import asyncio
from contextlib import asynccontextmanager

import pytest
import tenure

from scripts import releases
from scripts.relays import relay_environment
from tests.cli.console import Console
from tests.support.sidecars import running, running_relay
from tests.support.waiting import eventually
from tests.upgrade.cluster import CLUSTER_ID, NOW, STOP_S, cluster

pytestmark = pytest.mark.process


@asynccontextmanager
async def candidate(address):
    """Campaign, and yield a function that waits for the lease of the next term."""
    agent = tenure.Agent("shop", address, ttl_ms=60_000)
    leases = asyncio.Queue()

    @agent.leader("poller")
    async def poll(lease):
        leases.put_nowait(lease)
        await asyncio.Event().wait()

    async with agent.lifespan():
        yield lambda: asyncio.wait_for(leases.get(), 3 * STOP_S)


@pytest.mark.parametrize("release", ["", releases.LATEST])
async def test_standby_behind_a_relay_reads_after_a_failover(tmp_path, release):
    async with cluster(tmp_path) as nodes:
        nodes.with_relays = True
        await nodes.start_all(NOW)
        environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values())
        environment |= releases.get(release).environment if release else {}
        async with running_relay("r1", nodes.folder, environment) as relay, candidate(relay.address) as first:
            lease = await first()
            assert lease.last_checkpoint is None
            async with candidate(relay.address) as second, tenure.connect(relay.address) as client:

                async def is_queued():
                    return (await client.get_lease("poller")).waiter_count

                await eventually(is_queued, STOP_S)
                voter = await relay.voter()
                writes = asyncio.gather(*(lease.checkpoint(number, timeout=60) for number in range(50)))
                await nodes.sidecars[next(node for node, at in nodes.for_relays.items() if at == voter)].kill()
                await writes
                assert lease.last_checkpoint == b"49"
                await lease.release()
                assert (await second()).last_checkpoint == b"49"


async def test_restart_keeps_and_restore_rewinds_and_pauses(tmp_path):
    backup = str(tmp_path / "state.backup")
    async with running(tmp_path) as node:
        console = Console(node.address, "default", tmp_path)
        async with candidate(node.address) as elected:
            lease = await elected()
            await lease.checkpoint("saved")
            await asyncio.to_thread(console.tenure, f"backup save {backup}")
            await lease.checkpoint("later")
        node.kill()
        node.start()
        async with candidate(node.address) as elected:
            assert (await elected()).last_checkpoint == b"later"

        node.kill()
        node.settings |= {"cluster_id": "c2", "data_dir": tmp_path / "restored"}
        node.use_prelude(f"import sys; sys.argv[1:] = ['backup', 'restore', {backup!r}]")
        node.start()
        assert await node.ended() == 0
        assert "1 election will continue from the backup's checkpoint" in node.log.read_text()
        node.use_prelude("")
        node.start()
        await node.ready()
        assert "pause" in (await asyncio.to_thread(console.tenure, "lease get poller")).text.lower()
        await asyncio.to_thread(console.tenure, "resume --fleet --reason reviewed")
        async with candidate(node.address) as elected:
            assert (await elected()).last_checkpoint == b"saved"
