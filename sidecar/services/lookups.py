"""Reads sealed rows for callers. It has its own threads, so that callers cannot delay the reads for applies."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TypeVar

from sidecar.consensus.ports import Clock, Lender
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.sealed import NotFetched
from sidecar.core.kernel.sealed_view import Span, View
from sidecar.sealed_rows import Found, Query

T = TypeVar("T")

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

    def read(
        self,
        machine: Coordinator,
        timeout_s: float,
        read: Callable[[], T],
        done: Callable[[T | Exception], None],
        take_turn: Callable[[Callable[[], None]], object] = lambda run: run(),
    ) -> None:
        """Repeat a read, which must change nothing, until its view has all that it needs (core/kernel/sealed_view.py).

        ``done`` gets its result or its exception, or NotFetched if the disk fails or is too slow.
        """
        deadline_s = self._now() + timeout_s

        def run(view: View) -> None:
            if view.rows is not machine.sealed:  # A snapshot has replaced the state.
                view = View(machine.sealed)
            try:
                result: T | Exception = machine.read_with(view, read)
            except Exception as error:  # noqa: BLE001 - A row that the view lacks can cause any.
                result = error
            if view.misses:
                self._fetch(view, deadline_s, lambda: take_turn(partial(run, view)), lambda: done(NotFetched()))
            else:
                done(result)

        run(View(machine.sealed))

    def _fetch(self, view: View, deadline_s: float, proceed: Callable[[], object], fail: Callable[[], None]) -> None:
        queries = view.list_queries()
        successes = []

        def on_found(query: Query, span: Span | None, found: Found | None) -> None:
            successes.append(found is not None)
            if found is not None:
                view.supply(query, span, found)
            if len(successes) == len(queries):
                (proceed if all(successes) else fail)()

        for query, span in queries:
            self.select(query, deadline_s - self._now(), partial(on_found, query, span))

    def describe_hang(self) -> str:
        """Return why the node is not ready if no lookup finishes, or "". A long queue that moves is no hang."""
        waited_s = self._now() - self._progressed_s if self._pending else 0.0
        is_hung = waited_s > self._hang_s
        return f"a disk read of its stored keys has not finished after {waited_s:.1f} s" if is_hung else ""
