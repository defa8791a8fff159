"""Stores the journal beside the steps of its occurrence. A page is JSON without default values, compressed by zlib."""

from __future__ import annotations

import dataclasses
import json
import zlib
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any

from tenure._durable.journal.entries import Answer, Entry, Outcome, Owed, Page, StoppedCall
from tenure._session.connection.session import GET_STEP, SAVE_STEP, Kind
from tenure.v1 import job_pb2

PAGE_BYTES_MAX = 900_000
_DEFAULTS = {each.name: each.default for each in dataclasses.fields(Entry)}


class JournalPages:
    """The stored pages of one attempt's occurrence. Used on the I/O thread, by one task at a time."""

    def __init__(
        self,
        run: job_pb2.Run,
        ask: Callable[[Kind[Any, Any], Any], Awaitable[Any]],
        reading: Callable[[], AbstractAsyncContextManager[None]] = nullcontext,
    ) -> None:
        """``reading`` encloses each read that may return many pages."""
        self._reading = reading
        self._run = run
        self._ask = ask
        self.count = 0
        self._has_added = False
        # A page stays here until the cluster has confirmed it, so a cancelled save is repeated with the same content.
        self.unsent: deque[job_pb2.SaveStepRequest] = deque()

    async def load(self) -> list[Page]:
        pages: list[Page] = []
        while True:
            request = job_pb2.GetStepRequest(run_id=self._run.run_id, key=self._key(len(pages) + 1))
            # Ask for the following pages too. Most occurrences have none, so wait until the first has been found.
            if pages:
                request.page_start = len(pages) + 1
            async with self._reading() if pages else nullcontext():
                step = await self._ask(GET_STEP, request)
            if not step.HasField("result"):
                self.count = len(pages)
                return pages
            pages.append(_decode(step.result))
            for following in step.page:
                if following.key == self._key(len(pages) + 1):
                    pages.append(_decode(following.result))

    def add(self, page: Page) -> None:
        """Queue the requests that store a page. `send` commits them."""
        parts = _encode(page)
        # An attempt's first page has the whole journal, so the numbering can start again and replace the older pages.
        # That is safe only for a single part, because a crash between two commits would leave half a journal.
        if not self._has_added and len(parts) == 1:
            self.count = 0
        self._has_added = True
        for part in parts:
            self.count += 1
            request = job_pb2.SaveStepRequest(run_id=self._run.run_id, token=self._run.token, result=part)
            request.key = self._key(self.count)
            request.journal_page = self.count
            self.unsent.append(request)

    async def send(self) -> None:
        while self.unsent:
            await self._ask(SAVE_STEP, self.unsent[0])
            self.unsent.popleft()

    def _key(self, number: int) -> str:
        return f"{self._run.idempotency_key}-journal-{number}"


def _encode(page: Page) -> list[bytes]:
    """Return a page as one stored part, or as several if it is too large."""
    fields = {each.name: getattr(page, each.name) for each in dataclasses.fields(page)}
    fields["entries"] = [_without_defaults(entry) for entry in page.entries]
    fields["stopped_before"] = {group: dataclasses.asdict(each) for group, each in page.stopped_before.items()}
    fields["answers"] = [dataclasses.asdict(each) for each in page.answers]
    data = zlib.compress(json.dumps(fields, separators=(",", ":")).encode())
    if len(data) <= PAGE_BYTES_MAX or len(page.entries) <= 1:
        return [data]
    middle = len(page.entries) // 2
    # The pages' effects are merged when they are read, so one half is enough to carry them.
    first = dataclasses.replace(page, entries=page.entries[:middle], effects={})
    second = dataclasses.replace(page, entries=page.entries[middle:])
    return _encode(first) + _encode(second)


def _without_defaults(entry: Entry) -> dict[str, object]:
    return {name: getattr(entry, name) for name, default in _DEFAULTS.items() if getattr(entry, name) != default}


def _decode(data: bytes) -> Page:
    """Read a page, and ignore the fields that another client has added."""
    fields = json.loads(zlib.decompress(data))
    page = Page(fields["token"], fields["concurrent"], fields["uncounted"], fields["effects"])
    page.withheld = fields.get("withheld", [])
    page.bypassed = fields.get("bypassed", {})
    for each in fields.get("answers", []):
        page.answers.append(Answer(each["call"], each["stands_for"], each["token"], each["cleared"]))
    for group, stopped in fields.get("stopped_before", {}).items():
        page.stopped_before[group] = StoppedCall(stopped["token"], stopped["call"])
    for stored in fields["entries"]:
        entry = Entry(**{name: value for name, value in stored.items() if name in _DEFAULTS})
        entry.outcome = Outcome(entry.outcome)
        entry.owed = Owed.CALL if entry.owed > Owed.BESIDE else Owed(entry.owed)  # Older clients also wrote 2.
        page.entries.append(entry)
    return page
