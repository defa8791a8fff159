"""Reads sealed rows for callers. It has its own threads, so that callers cannot delay the reads for applies."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from sidecar.consensus.ports import Clock, Lender
from sidecar.sealed_rows import Found, Query

THREADS = 4
PENDING_MAX = 10_000  # A lookup stays queued after its caller has left.


class Lookups:
    def __init__(self, lender: Lender, clock: Clock, hang_s: float, observe_read: Callable[[float], None]) -> None:
        self._lender = lender
        self._hang_s = hang_s
        self._now = clock.monotonic_s
        self._observe_read = observe_read
        self._threads = ThreadPoolExecutor(THREADS, "lookups")
        self._pending = 0
        self._progressed_s = 0.0

    def select(self, query: Query, timeout_s: float, done: Callable[[Found | None], None]) -> None:
        """Run a query about the current state. ``done`` gets None if it fails, or cannot start in time."""
        if self._pending >= PENDING_MAX:
            done(None)
            return
        loan = self._lender.lend(query.moment)
        began_s = self._now()
        if not self._pending:
            self._progressed_s = began_s
        self._pending += 1

        def select() -> Found | None:
            return loan.database.select(query) if self._now() < began_s + timeout_s else None

        def on_selected(future: asyncio.Future[Found | None]) -> None:
            self._pending -= 1
            self._progressed_s = self._now()
            self._observe_read(self._progressed_s - began_s)
            self._lender.take_back(loan, future.exception())
            done(None if future.exception() else future.result())

        asyncio.get_running_loop().run_in_executor(self._threads, select).add_done_callback(on_selected)

    def describe_hang(self) -> str:
        """Return why the node is not ready if no lookup finishes, or "". A long queue that moves is no hang."""
        waited_s = self._now() - self._progressed_s if self._pending else 0.0
        is_hung = waited_s > self._hang_s
        return f"a disk read of its stored keys has not finished after {waited_s:.1f} s" if is_hung else ""
