"""Writes periodic backups to ``backup_dir``, which should be on another disk.

The newest file's name determines when the next backup is due, so the schedule survives restarts. A failed backup is
retried, and the status shows a warning until one succeeds. Backups beyond ``backups_kept`` are deleted, oldest first.
Other files in the directory are not touched.
"""

from __future__ import annotations

import asyncio
import datetime
import glob
import re
from collections.abc import Iterable
from pathlib import Path

from sidecar.consensus.files import UNFINISHED, new_file
from sidecar.consensus.ports import StoreError
from sidecar.observability.logs import Log
from sidecar.runtime import Runtime

log = Log("tenure.backup")

POLL_S = 10.0
RETRY_S = 60.0
CONFIRM_MS = 10_000
_TIME = "%Y%m%dT%H%M%SZ"


class ScheduledBackups:
    def __init__(self, runtime: Runtime, folder: Path) -> None:
        self._runtime, self._directory = runtime, folder
        settings = runtime.settings
        self._start = f"{settings.cluster_id}-{settings.node_id}-"
        self._problem = ""
        runtime.warnings.append(lambda: [self._problem] if self._problem else [])

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            if self._runtime.ready():
                continue
            try:
                if self._is_due():
                    await self._save()
                self._problem = ""
            except (OSError, StoreError) as error:
                self._problem = f"cannot write a scheduled backup in {self._directory}: {error}"
                log.error("cannot write a scheduled backup", folder=str(self._directory), error=str(error))
                await asyncio.sleep(RETRY_S)

    def _list_backups(self) -> list[Path]:
        """Return this node's backup files, oldest first."""
        named = re.compile(re.escape(self._start) + r"\d{8}T\d{6}Z\.backup")
        return sorted(path for path in self._directory.iterdir() if named.fullmatch(path.name))

    def _now(self) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(self._runtime.clock.wall_ms() // 1_000, datetime.UTC)

    def _is_due(self) -> bool:
        made = self._list_backups()
        if not made:
            return True
        last = datetime.datetime.strptime(made[-1].name.removeprefix(self._start), f"{_TIME}.backup")
        last = last.replace(tzinfo=datetime.UTC)
        self._runtime.metrics.backup_made.set(last.timestamp())
        past = self._now() - last
        # If the clock was ahead, the last backup can be dated far in the future. Without abs(), no backup would be
        # written until that date.
        return abs(past) >= datetime.timedelta(milliseconds=self._runtime.settings.backup_every_ms)

    async def _save(self) -> None:
        failed = await self._runtime.proposer.read_barrier(CONFIRM_MS)
        if failed is not None:
            raise StoreError(failed.message)
        path = self._directory / f"{self._start}{self._now():{_TIME}}.backup"
        for rest in self._directory.glob(f"{glob.escape(self._start)}*{UNFINISHED}"):
            rest.unlink(missing_ok=True)  # Left behind by a killed process.
        pieces = await self._runtime.backup()
        size_bytes = await asyncio.to_thread(_write, path, pieces)
        log.info("wrote a scheduled backup", file=str(path), size_bytes=size_bytes)
        for old in self._list_backups()[: -self._runtime.settings.backups_kept]:
            old.unlink(missing_ok=True)


def _write(path: Path, pieces: Iterable[bytes]) -> int:
    with new_file(path) as stream:
        return sum(map(stream.write, pieces))
