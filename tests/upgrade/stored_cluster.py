"""Fills a cluster of an old release, kills it during writes, and checks what this version makes of its disks."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import shutil
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, closing
from pathlib import Path
from typing import NamedTuple

import grpc.aio

from scripts import releases
from scripts.releases import Release
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.ports import Entry, StoreIdentity
from tests.support.waiting import eventually
from tests.upgrade import stored_state
from tests.upgrade.cluster import CLUSTER_ID, STOP_S, Cluster
from tests.upgrade.stored_api import TENANT, Api, connected
from tests.upgrade.stored_content import OTHER_TENANT, Content

# The writes that a crash interrupts have a tenant of their own, because nobody can read their state just before it.
BUSY_TENANT = "busy"
SETTINGS = {
    "tenants": f"{TENANT},{OTHER_TENANT},{BUSY_TENANT}",
    # The tests choose the leader, so a busy machine must not cause an election.
    "election_min_ms": 3_000,
    "election_max_ms": 3_600,
}
SIDECAR = (sys.executable, "-m", "sidecar")
WRITERS = 4
WRITES_BEFORE_CRASH = 20


def launcher(program: Sequence[str] = SIDECAR, **settings: object) -> list[str]:
    """Return a command that runs ``program`` with these settings, and those that all nodes need."""
    variables = [f"TENURE_{name.upper()}={value}" for name, value in (SETTINGS | settings).items()]
    return ["/usr/bin/env", *variables, *program]


async def start(nodes: Cluster, release: Release, *names: str, **settings: object) -> None:
    await asyncio.gather(*(nodes.start(name, release, launcher(**settings)) for name in names))


async def until_level(nodes: Cluster, node: str, level: int) -> None:
    async def has_level() -> bool:
        with contextlib.suppress(grpc.aio.AioRpcError):
            status = await nodes.status(node)
            return status.ready and (status.feature_level.level or 1) == level  # Release 0.1.0 reports no level.
        return False

    await eventually(has_level, STOP_S, f"{node} is at level {level}")


class Disk(NamedTuple):
    snapshot_index: int
    entries: list[Entry]

    @property
    def last_index(self) -> int:
        return self.entries[-1].index


def read_disk(nodes: Cluster, node: str) -> Disk:
    """Read the log of a node that is down. This uses a copy, because opening a store also recovers it."""
    with tempfile.TemporaryDirectory() as folder:
        copy = shutil.copytree(nodes.folder.data(node), Path(folder) / node)
        with closing(SqliteLogStore(copy, StoreIdentity(CLUSTER_ID, node))) as store:
            entries = store.entries(0, len(store))
            return Disk(store.snapshot.index if store.snapshot else 0, entries)


def check_no_repairs(nodes: Cluster) -> None:
    """Fail if a node found its state wrong. It would then take the leader's, so the digests would agree anyway."""
    for node in nodes.nodes:
        log = nodes.folder.log(node).read_text()
        events = [json.loads(line) for line in log.split("\n")[:-1] if line.startswith("{")]
        critical = [each for each in events if each["level"] == "critical"]
        assert events and not critical, (node, critical)
        assert "Traceback" not in log, log


class Stored:
    """The data in a cluster of an old release. With ``level_max``, the upgrade to that release is unfinished."""

    def __init__(self, release: str, level_max: int = 0) -> None:
        self.release = releases.get(release)
        self.level = level_max or releases.level_of(release)
        self.content = Content(self.level)
        self.before: stored_state.Reading = {}
        self._settings = {"feature_level_max": level_max} if level_max else {}
        self._acknowledged: list[str] = []
        self._numbers = itertools.count()

    def connect(self, nodes: Cluster, node: str) -> AbstractAsyncContextManager[Api]:
        return connected(nodes.address(node), self.release.name)

    def connect_today(self, nodes: Cluster, node: str) -> AbstractAsyncContextManager[Api]:
        return connected(nodes.address(node), releases.LATEST)

    async def start(self, nodes: Cluster) -> None:
        await start(nodes, self.release, *nodes.nodes, **self._settings)
        for node in nodes.nodes:
            await until_level(nodes, node, self.level)
        await nodes.lead("n1")

    async def fill(self, nodes: Cluster) -> None:
        await self.start(nodes)
        async with self.connect(nodes, "n1") as api:
            await self.content.define(api)
            await self._work_and_read(api)

    async def _work_and_read(self, api: Api) -> None:
        await self.content.work(api)
        self.before = await stored_state.read(api, self.level)
        stored_state.check_complete(self.before, self.level)

    # ---- the crash -------------------------------------------------------------------------------------------------

    async def crash_alone(self, nodes: Cluster) -> None:
        """Kill the only node during writes."""
        async with self.connect(nodes, "n1") as api:
            writers = await self._start_writers(api)
            await nodes.sidecars["n1"].kill()
            await asyncio.gather(*writers, return_exceptions=True)

    async def fill_and_crash(self, nodes: Cluster) -> None:
        """Leave three different disks.

        n3 has an early snapshot, and lacks all that agents stored. n2 has a late snapshot, and all committed entries.
        The leader, n1, has no snapshot of the content, and has entries that were never committed.
        """
        await self.start(nodes)
        async with self.connect(nodes, "n1") as api:
            await self.content.define(api)
            await self.take_snapshot(nodes, "n3")
            await nodes.sidecars["n3"].kill()
            await self._work_and_read(api)
            await self.take_snapshot(nodes, "n2")

            writers = await self._start_writers(api)
            nodes.sidecars["n2"].signal(signal.SIGSTOP)
            # A node appends an entry only after the one before is on its disk.
            writers += [await self._append_without_quorum(nodes, api) for _ in range(2)]
            await asyncio.gather(nodes.sidecars["n1"].kill(), nodes.sidecars["n2"].kill())
            await asyncio.gather(*writers, return_exceptions=True)

        n1, n2, n3 = (read_disk(nodes, node) for node in nodes.nodes)
        indexes = [(disk.snapshot_index, disk.last_index) for disk in (n1, n2, n3)]
        assert n3.last_index < n2.last_index < n1.last_index, indexes
        assert n1.snapshot_index < n3.snapshot_index < n2.snapshot_index < n2.last_index, indexes

    async def take_snapshot(self, nodes: Cluster, node: str) -> None:
        async with self.connect(nodes, node) as api:
            await api.call("ListJobs")  # The node answers once it has applied all committed entries.
            await api.call("TakeSnapshot")

    async def _start_writers(self, api: Api) -> list[asyncio.Task[object]]:
        writers = [asyncio.create_task(self._write(api)) for _ in range(WRITERS)]
        await eventually(lambda: len(self._acknowledged) >= WRITES_BEFORE_CRASH, STOP_S, "the writers are served")
        assert not any(each.done() for each in writers), writers
        return writers

    async def _write(self, api: Api) -> None:
        session = await api.open_session(BUSY_TENANT)
        while True:
            key = f"k{next(self._numbers)}"
            self.content.note_token((await api.call("AcquireLease", name=key, **session)).token)
            await api.call("BeginRecord", key=key, **session)
            await api.call("CompleteRecord", key=key, attempt=1, result=key.encode(), **session)
            self._acknowledged.append(key)

    async def _append_without_quorum(self, nodes: Cluster, api: Api) -> asyncio.Task[object]:
        last_index = (await nodes.status("n1")).last_index
        opening = asyncio.create_task(api.open_session(BUSY_TENANT))

        async def has_appended() -> bool:
            return (await nodes.status("n1")).last_index > last_index

        await eventually(has_appended, STOP_S, "the leader appends an entry")
        return opening

    # ---- afterwards ------------------------------------------------------------------------------------------------

    async def read(self, nodes: Cluster, node: str) -> stored_state.Reading:
        async with self.connect(nodes, node) as api:
            return await stored_state.read(api, self.level)

    async def check_intact(self, nodes: Cluster, node: str) -> None:
        """Check that a node returns all that the old release has acknowledged."""
        after = await self.read(nodes, node)
        stored_state.check_same(self.before, after)
        async with self.connect(nodes, node) as api:
            for key in self._acknowledged:
                assert (await api.call("GetRecord", tenant=BUSY_TENANT, key=key)).record.result == key.encode(), key

    async def check_use(self, nodes: Cluster, node: str, *, is_restored: bool = False) -> None:
        async with self.connect_today(nodes, node) as api:
            await self.content.check_use(api, is_restored=is_restored)
