"""Takes a loaded store through its costly moments, and records each node's memory and pauses during them."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

from bench.clients import describe_error, open_clients
from bench.keys.memory import read_family_mb, read_own_mb
from bench.keys.stores import Store, TenureStore
from bench.load import read_cpu_s
from bench.schedulers import NotMeasured
from bench.snapshots import probed
from bench.workloads import Context
from sidecar.dev.processes import Process, describe_exit

SAMPLE_S = 0.02
KEYS_PER_S = 30  # that arrive during a restart, a backup and a catch-up


async def fill_log(context: Context, store: Store) -> None:
    """Store new keys at full speed, so that a restart has work to repeat."""
    size = context.size
    options = ("--clients", str(size.crowd), "--seconds", str(size.seconds))
    found = await store.cluster.run_load(store.kind, [await store.cluster.wait_until_healthy()], "key", *options)
    if found.failed:
        raise NotMeasured(f"{found.failed:,} new keys failed: {found.problem}")


async def restart(store: Store, node: str) -> float:
    """Kill a node, and return the seconds from its start until it is ready."""
    process = store.cluster.nodes[node]
    await process.kill()
    await process.until_ended()
    began_s = time.monotonic()
    await process.start()
    await store.until_ready(node)
    return time.monotonic() - began_s


async def restart_peer(context: Context, store: Store) -> None:
    for _ in range(context.size.rounds):
        await fill_log(context, store)
        own_mb = read_family_mb(store.cluster.nodes["n1"].pid)
        context.add("restart", store.cluster.name, {"took_s": await restart(store, "n1"), "own_mb": own_mb})
    await store.check_sample()


class Trials:
    """Tenure's phases. The *subject* is a follower, or the only voter."""

    def __init__(self, context: Context, store: TenureStore, leader: str) -> None:
        self._context = context
        self._store = store
        self._cluster = store.cluster
        self._leader = leader
        self._subject = next((node for node in store.cluster.names if node != leader), leader)

    async def restart(self) -> None:
        for _ in range(self._context.size.rounds):
            async with self._watching(f"{self._context.size.crowd} callers"):
                await fill_log(self._context, self._store)
            async with self._watching("restart") as measures, self._writing(measures):
                measures["took_s"] = await restart(self._store, self._subject)
        await self._store.check_sample()

    async def back_up(self) -> None:
        address = self._cluster.addresses[self._subject]
        with tempfile.TemporaryDirectory(dir=self._store.folder.root) as place:
            file = Path(place) / "backup"
            saving = self._running_command("save", str(file), "--address", address)
            async with saving as command, self._watching("backup", command) as measures, self._writing(measures):
                await command.until_ended()
            self._context.note(f"the backup has {file.stat().st_size / 1e6:,.0f} MB")
            async with self._running_command("verify", str(file)) as command, self._watching("verify", command):
                await command.until_ended()
        await self._store.check_sample()

    async def catch_up(self) -> None:
        """Replace the follower's disk with an empty one, so that it needs a whole copy."""
        if self._subject == self._leader:
            return
        sidecar = self._store.sidecars[self._subject]
        await sidecar.kill()
        await asyncio.to_thread(shutil.rmtree, sidecar.data)
        async with self._watching("catch-up") as measures, self._writing(measures):
            await sidecar.start()
            await self._store.until_ready(self._subject)
        await self._store.check_sample()

    @contextlib.asynccontextmanager
    async def _running_command(self, *words: str) -> AsyncIterator[Process]:
        command = Process("command", [sys.executable, "-m", "sidecar", "backup", *words], {}, self._log("command"))
        await command.start()
        try:
            yield command
        finally:
            await command.kill()
        if command.exit_status:
            raise NotMeasured(describe_exit(command))

    def _log(self, name: str) -> Path:
        return self._cluster.folder.log(name)

    @contextlib.asynccontextmanager
    async def _writing(self, measures: dict[str, float]) -> AsyncIterator[None]:
        """Store new keys at the leader meanwhile, and note the slowest. Raise ``NotMeasured`` if one fails."""
        if self._subject == self._leader:
            yield
            return
        async with open_clients(self._store.kind, [self._cluster.addresses[self._leader]]) as (client,):

            async def write() -> None:
                while True:
                    began_s = time.monotonic()
                    await client.store_key()
                    took_s = time.monotonic() - began_s
                    measures["slowest_key_ms"] = max(measures.get("slowest_key_ms", 0.0), took_s * 1_000)
                    await asyncio.sleep(max(0.0, 1 / KEYS_PER_S - took_s))

            writer = asyncio.create_task(write())
            try:
                yield
            finally:
                writer.cancel()
                (ended,) = await asyncio.gather(writer, return_exceptions=True)
        if isinstance(ended, Exception):
            raise NotMeasured(f"a new key failed: {describe_error(ended)}")

    @contextlib.asynccontextmanager
    async def _watching(self, case: str, command: Process | None = None) -> AsyncIterator[dict[str, float]]:
        """Record a row for each role. The ``with`` block can add measures to the subject's."""
        nodes = self._cluster.nodes
        watched = {**nodes, **({command.name: command} if command else {})}
        peaks_mb = dict.fromkeys(watched, 0.0)

        async def sample() -> None:
            while True:
                for name, process in watched.items():
                    peaks_mb[name] = max(peaks_mb[name], read_own_mb(process.pid))
                await asyncio.sleep(SAMPLE_S)

        cpu_before_s = {process.pid: read_cpu_s(process.pid) for process in nodes.values() if process.running}
        began_s = time.monotonic()
        measures: dict[str, float] = {}
        sampler = asyncio.create_task(sample())
        try:
            yield measures
        finally:
            sampler.cancel()
        ended_s = time.monotonic()
        self._cluster.require_running()
        measures = {"took_s": ended_s - began_s} | measures
        for role, node in self._list_roles().items():
            pid = nodes[node].pid
            pause_s, pause_cpu_s = probed.find_longest(self._log(node), began_s, ended_s)
            used = {"own_mb": peaks_mb[node], "pause_ms": pause_s * 1_000, "pause_cpu_ms": pause_cpu_s * 1_000}
            used["cpu_s"] = read_cpu_s(pid) - cpu_before_s.get(pid, 0.0)
            self._context.add(case, f"Tenure, {role}", (measures if node == self._subject else {}) | used)
        if command:
            self._context.add(case, "Tenure, command", {"own_mb": peaks_mb[command.name]})
        self._context.print_progress(f"{case}: {measures['took_s']:.1f} s, {max(peaks_mb.values()):.0f} MB")

    def _list_roles(self) -> Mapping[str, str]:
        if self._subject == self._leader:
            return {"only voter": self._leader}
        (other,) = set(self._cluster.names) - {self._leader, self._subject}
        return {"follower": self._subject, "leader": self._leader, "other follower": other}
