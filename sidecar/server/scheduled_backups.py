"""Writes periodic backups to ``backup_dir``, which should be on another disk. Of the data disk, they take spare space.

The newest file's name determines when the next backup is due, so the schedule survives restarts. A failed backup is
retried, and the status shows a warning until one succeeds. Backups beyond ``backups_kept`` are deleted, oldest first.
A file counts only if both its name and its header are this node's, so the directory can be shared. A cluster that was
bootstrapped again under the same id therefore keeps the backups of its predecessor. Unless it was restored, it also
warns about them, because nothing else shows that all data was lost.
"""

from __future__ import annotations

import asyncio
import datetime
import os
import re
import time
from contextlib import ExitStack, aclosing, suppress
from pathlib import Path
from typing import BinaryIO

from sidecar.consensus.files import UNFINISHED, disk_space, measure_files, new_file
from sidecar.consensus.ports import StoreError
from sidecar.consensus.snapshots import Header, read_header, stored_bytes
from sidecar.core.coordination.record_space import limit_for_keys
from sidecar.observability.logs import Log
from sidecar.server.sizing import MB, record_capacity
from sidecar.services.runtime import Runtime
from sidecar.text.warnings import NEARLY_FULL

log = Log("tenure.backup")

POLL_S = 10.0
RETRY_S = 60.0
RETRY_FACTOR = 10  # A backup that fails after minutes of reading must not run all the time.
CONFIRM_MS = 10_000
SYNC_BYTES = 8 << 20
_TIME = "%Y%m%dT%H%M%SZ"


class ScheduledBackups:
    def __init__(self, runtime: Runtime, folder: Path) -> None:
        self._runtime = runtime
        self._directory = folder
        settings = runtime.settings
        self._name_prefix = f"{settings.cluster_id}-{settings.node_id}-"
        self._name_pattern = re.escape(self._name_prefix) + r"\d{8}T\d{6}Z\.backup"
        self._every = datetime.timedelta(milliseconds=settings.backup_every_ms)
        self._problem = ""
        self._newest: dict[str, Path] = {}  # by cluster identity, the newest backup with this cluster's id
        runtime.warnings.append(lambda: [each for each in (self._warn_of_predecessor(), self._problem) if each])

    async def run(self) -> None:
        """Write a backup whenever one is due and the node is ready, until cancelled."""
        while True:
            began_s = time.monotonic()
            try:
                self._newest = await asyncio.to_thread(self._find_newest)
                await asyncio.sleep(POLL_S)
                not_ready_reason = self._runtime.ready()
                if not_ready_reason:
                    continue
                if await self._is_due():
                    await self._save()
                self._problem = ""
            except Exception as error:  # No failure of a backup may end the node.
                self._problem = f"cannot write a scheduled backup in {self._directory}: {error}"
                log.exception("cannot write a scheduled backup", folder=str(self._directory), error=str(error))
                await asyncio.sleep(max(RETRY_S, RETRY_FACTOR * (time.monotonic() - began_s - POLL_S)))

    def _find_newest(self) -> dict[str, Path]:
        """Return the newest backup of each cluster that has had this id, newest first, whichever node wrote it."""
        found = []
        with suppress(OSError):  # The next backup reports an unusable directory.
            for path in self._directory.glob("*.backup"):
                header = _read_header(path)
                if header and header.cluster_identity and header.cluster_id == self._runtime.settings.cluster_id:
                    found.append((header.wall_ms, path, header.cluster_identity))
        newest: dict[str, Path] = {}
        for _, path, identity in sorted(found, reverse=True):
            newest.setdefault(identity, path)
        return newest

    def _warn_of_predecessor(self) -> str:
        # Both facts come from the state, so a node that is still catching up cannot misjudge them.
        machine = self._runtime.proposer.machine
        path = next((path for identity, path in self._newest.items() if identity != machine.cluster_identity), None)
        if path is None or not machine.cluster_identity or machine.is_restored_cluster():
            return ""
        # Peers receive only the start of a long warning, so the path comes last.
        return (
            "this cluster started empty beside an earlier one's backups, so work may repeat. Restore their newest "
            "(docs/operate/runbook-sidecars.md#restore-a-backup), or move them away to dismiss this. The newest is "
            f"{path}"
        )

    async def _list_backups(self) -> list[Path]:
        """Return this node's backup files, oldest first."""
        # Ignore a backup that a wrong clock has dated far in the future, or no backup would be due until that date.
        # The file names sort by time.
        first_implausible_name = f"{self._name_prefix}{self._now() + self._every:{_TIME}}"
        identity = self._runtime.node.cluster_identity()

        def scan() -> list[Path]:
            plausible = (path for path in self._directory.iterdir() if path.name < first_implausible_name)
            return sorted(path for path in plausible if self._is_own(path, identity))

        return await asyncio.to_thread(scan)

    def _is_own(self, path: Path, identity: str) -> bool:
        """Return True if this node wrote the backup in this cluster. A backup without an identity also counts."""
        header = _read_header(path) if re.fullmatch(self._name_pattern, path.name) else None
        if header is None:
            return False
        settings = self._runtime.settings
        same_ids = (header.cluster_id, header.node_id) == (settings.cluster_id, settings.node_id)
        return same_ids and header.cluster_identity in ("", identity)

    def _now(self) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(self._runtime.clock.wall_ms() // 1_000, datetime.UTC)

    async def _is_due(self) -> bool:
        """Return True if the newest backup is missing or old enough. Also set the metric of its time."""
        made = await self._list_backups()
        if not made:
            return True
        last = datetime.datetime.strptime(made[-1].name.removeprefix(self._name_prefix), f"{_TIME}.backup")
        last = last.replace(tzinfo=datetime.UTC)
        self._runtime.metrics.backup_made.set(last.timestamp())
        return self._now() - last >= self._every

    async def _save(self) -> None:
        """Write a backup of the up-to-date state, and delete unfinished files and backups beyond ``backups_kept``."""
        failed = await self._runtime.proposer.read_barrier(CONFIRM_MS)
        if failed is not None:
            raise StoreError(failed.message)
        path = self._directory / f"{self._name_prefix}{self._now():{_TIME}}.backup"
        for draft in self._directory.glob(f"*{UNFINISHED}"):
            if re.fullmatch(self._name_pattern + r"(\.[0-9a-f]{8})?", draft.stem):
                draft.unlink(missing_ok=True)  # Left behind by a killed process.
        await asyncio.to_thread(self._check_space, self._runtime.proposer.machine.usage["record_disk_bytes"].total)
        size_bytes = await self._write(path)
        log.info("wrote a scheduled backup", file=str(path), size_bytes=size_bytes)
        oldest_first = await self._list_backups()
        for old in oldest_first[: -self._runtime.settings.backups_kept]:
            await asyncio.to_thread(old.unlink, missing_ok=True)

    def _check_space(self, record_bytes: int) -> None:
        """Raise StoreError if the backup would take space on the data disk that the node counts on."""
        settings = self._runtime.settings
        if self._directory.stat().st_dev != settings.data_dir.stat().st_dev:
            return
        backup_bytes = record_bytes + stored_bytes(settings.data_dir) + settings.snapshot_bytes
        free_bytes = disk_space(settings.data_dir).free_bytes - backup_bytes - settings.disk_reserve_bytes
        capacity = limit_for_keys(record_capacity(free_bytes + measure_files(settings.data_dir)))
        if free_bytes < backup_bytes - record_bytes or record_bytes > NEARLY_FULL * capacity:
            raise StoreError(
                f"it would take {backup_bytes // MB:,} MB of the data directory's disk, which the node needs. What to "
                "do: put backup_dir on another disk, enlarge this one, or move older backups away"
            )

    async def _write(self, path: Path) -> int:
        size_bytes = 0
        with ExitStack() as stack:
            stream = await asyncio.to_thread(stack.enter_context, new_file(path))
            async with aclosing(self._runtime.backup()) as blocks:
                async for block, _ in blocks:
                    size_bytes += await asyncio.to_thread(_append, stream, block)
            await asyncio.to_thread(stack.close)
        return size_bytes


def _read_header(path: Path) -> Header | None:
    try:
        return read_header(path) if path.is_file() else None
    except (StoreError, PermissionError, FileNotFoundError):
        return None


def _append(stream: BinaryIO, block: bytes) -> int:
    """Write a block. Regular syncs keep unwritten pages within a container's memory, and the log's syncs short."""
    before = stream.tell()
    stream.write(block)
    if stream.tell() // SYNC_BYTES > before // SYNC_BYTES:
        os.fsync(stream.fileno())
    return len(block)
