"""Loads and saves the journal, and holds the state that the calls of one attempt share to follow it."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import nullcontext

from tenure._base import errors
from tenure._base.runtime.drivers import IN_THREAD, Driver
from tenure._base.runtime.loop import IOThread
from tenure._durable.decisions import list_bypassed
from tenure._durable.fallbacks import Fallbacks
from tenure._durable.journal.entries import Entry
from tenure._durable.journal.journal import Journal
from tenure._durable.journal.journal_pages import JournalPages
from tenure._durable.order import Order
from tenure._durable.path import Path
from tenure.v1 import job_pb2

log = logging.getLogger("tenure")


class Replay:
    def __init__(self, run: job_pb2.Run, io_thread: IOThread, path: Path, pages: JournalPages, quiet_s: float) -> None:
        self._io_thread = io_thread
        self._path = path
        self._pages = pages
        self.lock = threading.RLock()  # guards the journal and the facts below
        self.journal = Journal(run.token)
        self.order = Order(path, quiet_s)
        self._may_have_pages = run.may_have_steps
        self._has_path = run.has_path
        self._is_loaded = not (self._may_have_pages or run.has_path)
        self._is_full = False
        self._io_in_threads = threading.Lock()
        self._io = asyncio.Lock()
        self.open_calls = 0
        self.open_below: Counter[object] = Counter()  # for each task, the open calls of the tasks that it has started
        self.last_outcome_at = 0.0
        # What the journal said when it was loaded.
        self.expected: list[Entry] = []
        self.recovered: set[Entry] = set()
        # The remaining facts decide what the end of the attempt means for its errors (endings.py).
        self.raised: dict[object, list[Entry]] = {}  # by `identify_error`
        self.replayed: dict[Entry, str] = {}  # the errors that were raised again, with the names of their functions
        self.outdated: list[Entry] = []  # those of them that an operator has settled or retried
        self.lineages: dict[Entry, tuple[object, ...]] = {}  # the `TaskLocation.lineage` of each call that has raised
        self.last_starts: dict[object, int] = {}  # when each task has started its last call
        self.last_fresh_start = 0  # when a new task made its first call while no other call was open
        self.fallbacks: Fallbacks | None = None
        self.has_new_step = False
        self.has_new_effect = False
        self.has_retried = False
        self.why_unreplayable = ""
        self.has_omitted_change = False  # True if a replay would lack a private or secret change

    def note_unreplayable(self, why: str) -> None:
        """Record that another attempt may not come to the same point. ``why`` names the call."""
        self.why_unreplayable = self.why_unreplayable or why

    @property
    def has_pages(self) -> bool:
        return self._pages.count > 0

    async def load(self, driver: Driver) -> None:
        if self._is_loaded:
            return
        with self.order.loading():
            await self._run_alone(driver, self._load)

    async def _load(self) -> None:
        """Read the journal once, and prepare the facts and the order of outcomes from it."""
        if self._is_loaded:
            return
        pages = await self._pages.load() if self._may_have_pages else []
        # The effects show which recorded errors are bound.
        needs_effects = bool(pages) or self._has_path
        happened = await self._path.list_happened() if needs_effects else {}
        journal = self.journal
        with self.lock:
            journal.restore(pages, happened)
            self._copy_to_facts()
            self.expected = list(journal.list_expected())
            self.recovered = set(journal.find_recovered())
            # A sequential handler repeats its order by itself.
            if journal.is_concurrent:
                starts = {at: entry for entry, at in journal.start_positions.items()}
                self.order.expect(journal.list_expected_positions(), starts)
        self._is_loaded = True

    def _copy_to_facts(self) -> None:
        """Keep what the earlier attempts have recorded, because this one will overwrite their entries."""
        journal = self.journal
        facts = self._path.facts
        facts.load_calls(journal.positions, is_concurrent=journal.is_concurrent)
        facts.load_answers(journal.last_page.answers)
        journal.bypassed = dict(journal.last_page.bypassed)
        facts.load_covers(journal.bypassed)
        journal.answers = facts.answers
        journal.needs_saving |= bool(facts.answers)
        if any(each.has_failed for each in journal.positions):
            self.fallbacks = Fallbacks(facts, self.raised)
        facts.left_out = {each.call for each in journal.left_out}
        facts.unreached_requests.expect(journal.start_positions, journal.positions, journal.last_page.token)

    async def save(self, driver: Driver) -> bool:
        """Commit what a replay would need to come to this point. Return False if the cluster has no space for it."""
        with self.lock:
            is_due = self.journal.needs_saving or bool(self._pages.unsent)
        if is_due and not self._is_full:
            await self._run_alone(driver, self._save)
        return not self._is_full

    async def save_bypassed(self, driver: Driver, cover: str) -> None:
        """Record the unreached effects that a result or the checkpoint would hide from a replay, before it is stored.

        ``cover`` is the id of the call that encloses them, or `CHECKPOINT`.
        """
        if not self._has_path:
            return
        await self.load(driver)
        with self.lock:
            ids = list_bypassed(self._path.facts, cover)
            if ids == self.journal.bypassed.get(cover, []):
                return
            self.journal.bypassed[cover] = ids
            self.journal.needs_saving = True
        await self.save(driver)

    async def _save(self) -> None:
        if self._is_full:
            return
        with self.lock:
            if self.journal.needs_saving:
                self._pages.add(self.journal.take_page())
        try:
            await self._pages.send()
        except (errors.LimitReached, errors.TooLarge) as error:
            log.warning("caught errors and the order of calls are not stored, so a replay may be held: %s", error)
            self._is_full = True
            self.note_unreplayable("caught errors and the order of calls are not stored")
            # A lost journal counts as a lost step: the next attempt may take another branch.
            self._path.note_step_not_stored()

    async def _run_alone(self, driver: Driver, work: Callable[[], Awaitable[None]]) -> None:
        """Run a load or a save on the I/O thread, one at a time. ``work`` must check whether it is still needed."""

        async def locked() -> None:
            async with self._io:
                await work()

        with self._io_in_threads if driver is IN_THREAD else nullcontext():
            await driver.io(self._io_thread, locked)
