"""Saves a backup of one simulated cluster, and restores the hosts of another one from it.

The product's code encodes the backup, reads it, and writes the restored stores. Only the stores are simulated.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from chaos.sim.nodes.process import NodeProcess
from chaos.sim.world.databases import SimDatabases
from chaos.sim.world.disk import Disk, SimLogStore, SimSnapshotStore
from chaos.sim.world.world import Host, World
from sidecar.config.settings import Settings
from sidecar.consensus import backup
from sidecar.consensus.ports import StoreIdentity
from sidecar.core.coordination.restored import Restored
from sidecar.server import restoring

_KEEPS_COMMAND_PER_THOUSAND = 800


class Backup(NamedTuple):
    last_index: int  # of the last log entry that it contains
    content: bytes


def save_backup(world: World) -> Backup | None:
    """Return a backup from a random host, or None if that host has no state to save."""
    host = world.rng.choice(list(world.hosts.values()))
    picture = host.process.capture_state() if isinstance(host.process, NodeProcess) else "the node is down"
    if isinstance(picture, str):
        return None
    assert isinstance(host.process, NodeProcess)
    about = (StoreIdentity("old", host.name), "sim", host.clock.wall_ms())
    parts = backup.encode_backup(picture, host.process.current_database(), *about)
    return Backup(picture.index, b"".join(block for block, _ in parts))


class Restores:
    """Restores each host before its first start.

    Most hosts also run ``tenure backup restore --if-empty`` before every later start, so they are restored again when
    they lose their disk. The others then start empty.
    """

    def __init__(self, world: World, content: bytes) -> None:
        self._world = world
        self._content = content

    def before_start(self, host: Host) -> None:
        world = self._world
        volume = host.disk.volume
        if volume.durable.created:
            return
        if volume.lost and not world.chance(_KEEPS_COMMAND_PER_THOUSAND):
            world.reach("started empty in a restored cluster")
            return
        world.note(host.name, "is restored from the backup")
        world.reach("restored again after the cluster has moved on" if volume.lost else "restored")
        # The real store commits a restore in one transaction, so no crash is injected into it.
        disk = Disk(world, host.name, volume)
        with (
            tempfile.TemporaryDirectory() as directory,
            mock.patch.object(backup, "SqliteLogStore", lambda *_: SimLogStore(disk, world.checkers, 0)),
            mock.patch.object(backup, "FileSnapshotStore", lambda *_: SimSnapshotStore(disk)),
            mock.patch.object(backup, "SqliteDatabases", lambda *_: SimDatabases(disk)),
        ):
            file = Path(directory) / "backup"
            file.write_bytes(self._content)
            settings = Settings(node_id=host.name, cluster_id="sim", data_dir=file.parent)
            with restoring.open_backup(file) as source:
                restoring.restore(settings, source, Restored("operator", "sim"))
        if volume.databases:
            world.reach("sealed rows restored")
        world.raft.start_from(volume.durable)
