"""Reads the results of earlier attempts in pages, so that a replay needs no round trip for each call.

The steps of an occurrence form one list, oldest first, and its completed effects another. A *scan* goes through such a
list once. A call whose result is not buffered is a *miss*: it reads that result, and with it the scan's next page.

Rules
  * Only results that cannot change during the run are buffered. Every other answer comes from the cluster.
  * A result leaves the buffer when its call takes it. A full buffer pauses the scan, until the handler has passed it.
  * No page is read twice. So a replay in any order needs at most one read for each call, and twice its record's bytes.
"""

from __future__ import annotations

import asyncio
import threading
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from tenure._base import errors
from tenure._base.runtime.drivers import Driver
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import GET_RECORD, GET_STEP, Kind
from tenure.v1 import dedup_pb2, job_pb2

T = TypeVar("T")
Ask = Callable[[Kind[Any, Any], Any], Awaitable[Any]]

BUFFER_BYTES_MAX = 8 << 20
RESULT_OVERHEAD_BYTES = 512
PAGE_KEYS_MAX = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class _Read(Generic[T]):
    """The response to a miss."""

    answer: T
    index: int | None  # the answer's place in the list, if it has one
    results: dict[str, T]  # those of the page, by key
    page_length: int  # includes the items without a result
    list_length: int


class _Scan(ABC, Generic[T]):
    def __init__(self, connection: Connection, run: job_pb2.Run) -> None:
        self._connection = connection
        self._run = run
        self._lock = threading.Lock()  # guards the buffer and the scan's place
        self._buffer: OrderedDict[str, T] = OrderedDict()
        self._buffered_bytes = 0
        self._next_index = 0
        self._is_finished = False
        self._misses = asyncio.Lock()

    @abstractmethod
    async def _request(self, ask: Ask, key: str, page_start: int | None) -> _Read[T]:
        """Read one answer from the cluster, and a page unless ``page_start`` is None."""

    @abstractmethod
    def _size(self, result: T) -> int: ...

    async def get(self, driver: Driver, key: str, ask: Ask) -> T:
        result = self._take(key)
        if result is None:
            return await driver.io(self._connection.io_thread, lambda: self._read(ask, key))
        # A long replay must not starve the event loop, and concurrent calls must overlap to be put in order.
        await driver.let_tasks_run()
        return result

    def close(self) -> None:
        with self._lock:
            self._is_finished = True
            self._shrink_to(0)

    def _take(self, key: str) -> T | None:
        with self._lock:
            result = self._buffer.pop(key, None)
            if result is not None:
                self._buffered_bytes -= self._size(result)
            return result

    def _shrink_to(self, size: int) -> None:
        while self._buffered_bytes > size:
            _, oldest = self._buffer.popitem(last=False)
            self._buffered_bytes -= self._size(oldest)

    # ---- on the I/O thread ---------------------------------------------------------------------------------------

    async def _read(self, ask: Ask, key: str) -> T:
        if not self._is_finished:
            # Concurrent misses go one by one, because the page of the first usually answers the others.
            async with self._connection.reading_page(self._misses):
                if (result := self._take(key)) is not None:
                    return result
                if not self._is_finished:
                    return await self._continue_scan(ask, key)
        if (result := self._take(key)) is not None:
            return result
        return (await self._request(ask, key, page_start=None)).answer

    async def _continue_scan(self, ask: Ask, key: str) -> T:
        start = self._next_index
        has_room = self._buffered_bytes < BUFFER_BYTES_MAX
        read = await self._request(ask, key, start if has_room else None)
        has_passed_buffer = read.index is not None and read.index >= start
        with self._lock:
            if has_room:
                self._add_page(start, read)
            elif has_passed_buffer:
                # The oldest results are probably of calls that were skipped, or made inside a replayed call.
                self._shrink_to(BUFFER_BYTES_MAX // 2)
        return read.answer

    def _add_page(self, start: int, read: _Read[T]) -> None:
        if self._is_finished:
            return  # The run has ended in the meantime.
        for key, result in read.results.items():
            if key not in self._buffer:
                self._buffer[key] = result
                self._buffered_bytes += self._size(result)
        self._next_index = start + read.page_length
        # A large result arrives with an empty page. Skip it, so that the next page does not repeat it.
        if read.index == self._next_index:
            self._next_index += 1
        self._is_finished = self._next_index >= read.list_length


class StepScan(_Scan[job_pb2.GetStepResponse]):
    """A stored result is final, and the steps of a running occurrence are neither evicted nor dropped."""

    async def _request(self, ask: Ask, key: str, page_start: int | None) -> _Read[job_pb2.GetStepResponse]:
        step = await ask(GET_STEP, job_pb2.GetStepRequest(run_id=self._run.run_id, key=key, page_start=page_start))
        return _Read(
            answer=_copy_step(step),
            index=step.position if step.saved_ms else None,
            results={each.key: _copy_step(each) for each in step.page if each.HasField("result")},
            page_length=len(step.page),
            list_length=step.step_count,
        )

    def _size(self, result: job_pb2.GetStepResponse) -> int:
        return len(result.result) + RESULT_OVERHEAD_BYTES


class EffectScan(_Scan[bytes | None]):
    """Gives the result of an effect that it `covers`, or None if the record has to be begun after all."""

    def __init__(self, connection: Connection, run: job_pb2.Run) -> None:
        super().__init__(connection, run)
        self._keys: list[str] = []
        self._indexes: dict[str, int] = {}

    def expect(self, records: Iterable[dedup_pb2.Record]) -> None:
        """Set the list from the effects of the earlier attempts."""
        oldest_first = sorted(filter(self._is_final, records), key=lambda each: each.ended_revision)
        self._keys = [each.key for each in oldest_first]
        self._indexes = {key: index for index, key in enumerate(self._keys)}

    def covers(self, key: str) -> bool:
        return key in self._indexes

    def _is_final(self, record: dedup_pb2.Record) -> bool:
        """Return whether beginning the record would only return its result, at any time during this run."""
        has_result = record.state == dedup_pb2.RECORD_STATE_COMPLETED and not record.error
        can_be_forgotten = not record.placement.decorated or record.run_token >= self._run.token
        # An effect's call has no fingerprint, so the cluster rejects it if the record has one.
        return has_result and not can_be_forgotten and not record.fingerprint

    async def _request(self, ask: Ask, key: str, page_start: int | None) -> _Read[bytes | None]:
        page_keys = [] if page_start is None else self._keys[page_start : page_start + PAGE_KEYS_MAX]
        try:
            found = await ask(GET_RECORD, dedup_pb2.GetRecordRequest(key=key, page_keys=page_keys))
        except errors.NotFound:  # The run has ended without knowing it yet.
            found = dedup_pb2.GetRecordResponse()
        return _Read(
            answer=found.record.result if self._is_final(found.record) else None,
            index=self._indexes[key],
            results={each.key: each.result for each in found.page if self._is_final(each)},
            page_length=len(found.page),
            list_length=len(self._keys),
        )

    def _size(self, result: bytes | None) -> int:
        return len(result or b"") + RESULT_OVERHEAD_BYTES


def _copy_step(step: job_pb2.GetStepResponse | job_pb2.SavedStep) -> job_pb2.GetStepResponse:
    """Copy a step out of its response, because any part of a message keeps all of it in memory."""
    result = step.result if step.HasField("result") else None
    return job_pb2.GetStepResponse(result=result, saved_ms=step.saved_ms, position=step.position)
