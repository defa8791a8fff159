"""Backups that a node makes by itself: when, how many, and what is said when one fails."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from sidecar.config.settings import Settings
from sidecar.observability.metrics import Metrics
from sidecar.server import scheduled_backups
from sidecar.server.scheduled_backups import ScheduledBackups
from tests.server.backup_headers import header
from tests.support.waiting import eventually

HOUR_MS = 3_600_000


class Node:
    """Stands for the runtime of a sidecar."""

    def __init__(self, data_dir: Path) -> None:
        self.now_ms = 1_800_000_000_000
        self.settings = Settings(
            cluster_id="prod", node_id="n1", backup_every_ms=HOUR_MS, backups_kept=2, data_dir=data_dir
        )
        self.keys = SimpleNamespace(total=0)
        self.clock = SimpleNamespace(wall_ms=lambda: self.now_ms)
        self.machine = SimpleNamespace(
            cluster_identity="ours", is_restored_cluster=lambda: False, usage={"record_disk_bytes": self.keys}
        )
        self.proposer = SimpleNamespace(read_barrier=self.read_barrier, machine=self.machine)
        self.node = SimpleNamespace(cluster_identity=lambda: "ours")
        self.metrics = Metrics()
        self.warnings: list[Any] = []
        self.not_ready = ""
        self.no_quorum = ""

    def ready(self) -> str:
        return self.not_ready

    async def read_barrier(self, timeout_ms: int) -> Any:
        return SimpleNamespace(message=self.no_quorum) if self.no_quorum else None

    async def backup(self):
        for block in (header(), b"state at ", str(self.now_ms).encode()):
            yield block, 0.0

    def warned(self) -> list[str]:
        return [said for warnings in self.warnings for said in warnings()]


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> Node:
    monkeypatch.setattr(scheduled_backups, "POLL_S", 0.001)
    monkeypatch.setattr(scheduled_backups, "RETRY_S", 0.001)
    return Node(tmp_path_factory.mktemp("data"))


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


async def test_backups_run_on_schedule_and_latest_are_kept(tmp_path: Path, node: Node) -> None:
    (tmp_path / "prod-n10-20270115T080000Z.backup").write_text("of another node")
    (tmp_path / "prod-n1-20270114T000000Z.backup.part").write_text("unfinished")
    task = asyncio.create_task(ScheduledBackups(node, tmp_path).run())
    for hour in ("08", "09", "10"):
        await eventually(lambda name=f"prod-n1-20270115T{hour}0000Z.backup": name in names(tmp_path))
        node.now_ms += HOUR_MS
    await eventually(lambda: len(names(tmp_path)) == 3 and "prod-n1-20270115T110000Z.backup" in names(tmp_path))
    read = node.metrics.registry.get_sample_value
    await eventually(lambda: read("tenure_backup_last_success_timestamp_seconds") == node.now_ms // 1_000)
    task.cancel()
    assert names(tmp_path) == [f"prod-n1{at}0000Z.backup" for at in ("-20270115T10", "-20270115T11")] + [
        "prod-n10-20270115T080000Z.backup"
    ]
    last = tmp_path / "prod-n1-20270115T110000Z.backup"
    assert (last.read_bytes(), last.stat().st_mode & 0o777) == (header() + f"state at {node.now_ms}".encode(), 0o600)


async def test_failed_backup_warns_until_one_succeeds(tmp_path: Path, node: Node) -> None:
    node.no_quorum = "no leader is known"
    task = asyncio.create_task(ScheduledBackups(node, tmp_path).run())
    await eventually(node.warned)
    assert "no leader is known" in node.warned()[0] and not names(tmp_path)
    node.no_quorum = ""
    await eventually(lambda: not node.warned())
    task.cancel()
    assert len(names(tmp_path)) == 1


async def test_only_own_backups_count_and_are_deleted(tmp_path: Path, node: Node) -> None:
    kept = {
        "prod-n1-20270101T000000Z.backup": header(cluster_id="other"),
        "prod-n1-20270102T000000Z.backup": header(node_id="n2"),
        "prod-n1-20270103T000000Z.backup": b"encrypted",
        "prod-n1-20270115T075900Z.backup": header(cluster_identity="predecessor"),
        "prod-n1-20990101T000000Z.backup": header(),  # from a wrong clock
        "prod-n1-b-20270115T080000Z.backup.part": b"a draft of node n1-b",
    }
    of_older_release = "prod-n1-20270114T000000Z.backup"
    deleted = {of_older_release: header(cluster_identity=""), f"{of_older_release}.0123abcd.part": b""}
    for name, content in (kept | deleted).items():
        (tmp_path / name).write_bytes(content)
    node.settings = replace(node.settings, backups_kept=1)
    task = asyncio.create_task(ScheduledBackups(node, tmp_path).run())
    await eventually(lambda: of_older_release not in names(tmp_path))
    task.cancel()
    assert names(tmp_path) == sorted([*kept, "prod-n1-20270115T080000Z.backup"])


async def test_only_a_predecessor_causes_a_warning(tmp_path: Path, node: Node) -> None:
    files = {
        "a.backup": header(cluster_identity="earlier"),
        "b.backup": header(cluster_identity="earlier", node_id="n2"),
        "neighbour.backup": header(cluster_id="other", cluster_identity="theirs"),
        "older-release.backup": header(cluster_identity=""),
        "peer.backup": header(node_id="n2"),
        "secret.backup": b"encrypted",
    }
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    task = asyncio.create_task(ScheduledBackups(node, tmp_path).run())
    await eventually(node.warned)
    node.machine.cluster_identity = ""  # as in a replaced node that is catching up
    assert not node.warned()
    node.machine.cluster_identity = "ours"
    for name in ("b.backup", "a.backup"):
        await eventually(lambda name=name: node.warned()[0].endswith(f"/{name}"))
        (tmp_path / name).unlink()
    await eventually(lambda: not node.warned())
    task.cancel()


async def test_backup_leaves_the_data_disk_to_the_node(tmp_path, node, monkeypatch):
    free = SimpleNamespace(free_bytes=5 * 10**9)
    monkeypatch.setattr(scheduled_backups, "disk_space", lambda _: free)
    node.keys.total = 10**9
    task = asyncio.create_task(ScheduledBackups(node, tmp_path).run())
    await eventually(node.warned)
    assert "put backup_dir on another disk" in node.warned()[0] and not names(tmp_path)
    free.free_bytes *= 2
    await eventually(lambda: names(tmp_path) and not node.warned())
    task.cancel()
