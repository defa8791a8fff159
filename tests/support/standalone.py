"""One node with only the session, lease and dedup services: ``python standalone.py DIRECTORY``.

It prints a line when it serves on DIRECTORY/sock. At the end of its input, it takes a snapshot and stops.
"""

import asyncio
import random
import sys
from pathlib import Path
from types import SimpleNamespace

import grpc

from sidecar.config.settings import Settings
from sidecar.consensus.connection import TransportSettings
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.loop import NodeLoop
from sidecar.consensus.node import Node, NodeSettings
from sidecar.consensus.ports import StoreIdentity
from sidecar.consensus.sealed.database import SqliteDatabases
from sidecar.consensus.snapshots import FileSnapshotStore
from sidecar.consensus.transport import TcpPeerTransport
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.commands import SetLevel
from sidecar.core.kernel.levels import LEVEL, OLDEST_SERVED, RELEASES
from sidecar.host.clock import SystemClock
from sidecar.proposer import AsyncProposer
from sidecar.services.calls.access.authentication import OPEN
from sidecar.services.calls.wire import SERVER_OPTIONS
from sidecar.services.coordination_api import CoordinationApi
from sidecar.services.node_runtime import NodeRuntime
from sidecar.services.streams.watch_hub import WatchHub


class Unattached:
    """The attachments of services that have no runs and no access tokens."""

    def key_salt(self, tenant):
        return ""

    def find_access(self, digest):
        return None

    def open_feed(self, session, push, has_capacity):
        return SimpleNamespace(overfull=False, list_attached_runs=list, send=lambda: None)

    def add_run_changes(self, renewal, session):
        pass


async def serve(directory):
    clock = SystemClock()
    identity = StoreIdentity("standalone", "n1")
    store = SqliteLogStore(directory, identity)
    proposer = AsyncProposer(Coordinator(), clock, "n1", store.incarnation)
    loop = NodeLoop(clock)
    node = Node(
        NodeSettings(cluster_id="standalone", node_id="n1", peers=(), bootstrap=True, level=LEVEL),
        proposer,
        store,
        FileSnapshotStore(directory, identity),
        TcpPeerTransport(
            TransportSettings(cluster_id="standalone", node_id="n1", listen=("127.0.0.1", 0), peers={}, insecure=True)
        ),
        clock,
        random.Random(0),
        loop.wake,
        loop.background,
        SqliteDatabases(directory),
        loop.parallel,
    )
    proposer.start(node, loop.wake)
    running = asyncio.create_task(loop.run(node))

    has_level = asyncio.Event()
    proposer.on_level.append(has_level.set)
    if proposer.machine.level < OLDEST_SERVED:
        await has_level.wait()
    if proposer.machine.level < LEVEL:  # In a whole sidecar, duties/levels.py raises the level of a new cluster.
        has_level.clear()
        command = SetLevel(level=LEVEL, release=RELEASES[LEVEL], actor="tests", reason="the cluster is new")
        proposer.submit(command, lambda outcome: None, timeout_ms=60_000)
        await has_level.wait()
    hub = WatchHub(proposer.machine, proposer, proposer.read_barrier)
    runtime = NodeRuntime(Settings(node_id="n1"), clock, node, proposer, hub)
    server = grpc.aio.server(options=SERVER_OPTIONS)
    CoordinationApi(runtime, Unattached()).add_to(server, OPEN)
    server.add_insecure_port(f"unix:{directory}/sock")
    await server.start()
    print("serving", flush=True)

    await asyncio.to_thread(sys.stdin.read)
    await server.stop(0)
    saved = asyncio.get_running_loop().create_future()
    node.take_snapshot(lambda index, size_bytes, error: saved.set_result(error))
    assert not await saved
    proposer.stop()
    loop.stop()
    await running
    store.close()


if __name__ == "__main__":
    asyncio.run(serve(Path(sys.argv[1])))
