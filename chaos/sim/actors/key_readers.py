"""Looks keys up, lists them and streams backups at random nodes, through the product's runtime and its loans."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import TypeVar

from chaos.sim.actors.key_users import HOT_KEYS, hot_prefix
from chaos.sim.checkers.keys import PREFIX, KeyChecker, View
from chaos.sim.nodes.api import ApiProcess
from chaos.sim.nodes.sidecar import TENANTS
from chaos.sim.profiles import MILLISECOND
from chaos.sim.world.world import Host, World
from sidecar.consensus.ports import StoreError
from sidecar.core.coordination.record_rows import RecordState
from sidecar.core.coordination.sealed_records import Read
from sidecar.sealed_rows import Found
from sidecar.server import restoring

T = TypeVar("T")

_TIMEOUT_S = 1.0


class KeyReader:
    def __init__(self, world: World, checker: KeyChecker) -> None:
        self._world = world
        self._checker = checker

    def start(self) -> None:
        world = self._world
        if world.calm:
            return
        world.after(world.between(5 * MILLISECOND, 150 * MILLISECOND), self.start)
        host = world.rng.choice(list(world.hosts.values()))
        process = host.process
        if host.running and isinstance(process, ApiProcess) and not process.runtime.node.describe_distrust():
            action = self._back_up if world.chance(60) else self._look_up if world.chance(400) else self._list
            host.enter(partial(action, host, process))

    def _look_up(self, host: Host, process: ApiProcess) -> None:
        tenant = self._world.rng.choice(TENANTS)
        key = f"{hot_prefix(tenant)}{self._world.between(1, HOT_KEYS)}"
        check = partial(self._checker.on_lookup, host.name, _view_of(process), key)
        self._read(process, "lookup", process.machine.plan_lookup(tenant, key), check)

    def _list(self, host: Host, process: ApiProcess) -> None:
        world = self._world
        tenant = world.rng.choice(TENANTS)
        # A listing omits a cold key whose row is lost, until the scrub has found that.
        is_hot = "lose_row" in dict(world.shape.faults) or world.chance(500)
        prefix = hot_prefix(tenant) if is_hot else f"{PREFIX}{tenant}"
        after = f"{hot_prefix(tenant)}{world.between(1, HOT_KEYS)}" if world.chance(500) else ""
        state = world.rng.choice((None, None, RecordState.COMPLETED, RecordState.FAILED))
        request = (prefix, after, world.rng.choice((1, 5, 100)), state)
        check = partial(self._checker.on_listing, host.name, _view_of(process), *request)
        self._read(process, "listing", process.machine.plan_page(tenant, *request), check)

    def _read(self, process: ApiProcess, what: str, read: Read[T], check: Callable[[T], None]) -> None:
        def on_found(found: Found | None) -> None:
            if found is not None:
                self._world.reach(f"{what} from the database")
                check(read.finish(found))

        if read.query is None:
            check(read.finish(Found([])))
        else:
            process.runtime.lookups.select(read.query, _TIMEOUT_S, on_found)

    def _back_up(self, host: Host, process: ApiProcess) -> None:
        host.loop.create_task(self._stream_backup(host, process))

    async def _stream_backup(self, host: Host, process: ApiProcess) -> None:
        world = self._world
        blocks = []
        try:
            async with aclosing(process.runtime.backup()) as stream:
                async for block, _ in stream:
                    blocks.append(block)
                    if world.chance(20):
                        world.reach("backup abandoned")
                        return
        except StoreError:  # The node takes a fault of its own database for damage, which is checked there.
            world.reach("backup failed")
            return
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory) / "backup"
            file.write_bytes(b"".join(blocks))
            try:
                with restoring.open_backup(file) as backup:
                    if sum(map(len, backup.blocks)):
                        world.reach("backup with rows verified")
            except restoring.BackupError as error:
                world.checkers.violation("ledger", host.name, f"its backup is unusable: {error.__cause__}")


def _view_of(process: ApiProcess) -> View:
    return View(process.applied_index(), process.machine.stamp.cluster_ms)
