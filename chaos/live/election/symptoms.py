"""Makes a replica's functions sick for as long as the suite's file names a sickness."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

from chaos.sickness import Sickness

POLL_S = 0.05


class Symptoms:
    def __init__(self, file: Path, *roles: str) -> None:
        """Follow the faults of these roles. The file holds the name of a fault, such as "leader-waits"."""
        self._file = file
        self._roles = roles

    @property
    def sickness(self) -> str:
        role, _, sickness = self._file.read_text().partition("-")
        return sickness if role in self._roles else ""

    async def suffer(self) -> bool:
        """Hang until the fault ends, or raise. Return whether the caller should continue with its work."""
        while self.sickness == Sickness.WAITS:  # noqa: ASYNC110  another process writes the file
            await asyncio.sleep(POLL_S)
        was_cancelled = False
        while self.sickness == Sickness.IGNORES:
            try:
                await asyncio.sleep(POLL_S)
            except asyncio.CancelledError:
                was_cancelled = True
        if was_cancelled and (task := asyncio.current_task()):
            task.cancel()  # The cured function stops at its next `await`.
        return self._block_or_end()

    def suffer_sync(self, wait_cancelled: Callable[[float], bool]) -> bool:
        while self.sickness == Sickness.WAITS:
            if wait_cancelled(POLL_S):
                return False
        while self.sickness == Sickness.IGNORES:
            time.sleep(POLL_S)
        return self._block_or_end()

    def _block_or_end(self) -> bool:
        self._block()
        if self.sickness == Sickness.FAILS:
            raise OSError("the disk of this replica is full")
        return self.sickness != Sickness.RETURNS

    def _block(self) -> None:
        while self.sickness == Sickness.BLOCKS:
            time.sleep(POLL_S)

    def block_loop_when_sick(self) -> None:
        """Block the event loop from outside any leader function or handler."""
        self._block()
        asyncio.get_running_loop().call_later(POLL_S, self.block_loop_when_sick)
