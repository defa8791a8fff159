"""The bodies of recorded streams. Each is its own iterator, because SDKs drain a stream with a second loop."""

from __future__ import annotations

from collections import deque
from typing import Any, Self

from tenure._base.runtime.drivers import IN_THREAD, Driver, await_if_needed, run_blocking
from tenure._models.metering.recording.steps import RequestStep
from tenure._models.metering.recording.tape import Stored, Tape, split_body
from tenure._session.records.attempts import current_owner


async def close_response(driver: Driver, response: Any) -> None:
    await await_if_needed(response.close() if driver is IN_THREAD else response.aclose())


class LiveStream:
    """A stream from the provider, which is recorded while the caller reads it."""

    def __init__(self, driver: Driver, step: RequestStep, response: Any) -> None:
        self._driver = driver
        self._step = step
        self._response = response
        self._chunks = response.iter_bytes() if driver is IN_THREAD else response.aiter_bytes()
        self._tape = Tape(response.headers, step.identity.choices)
        self._is_recording = True
        step.run.stopping.streams[step.key] = current_owner()

    def _stop_recording(self) -> None:
        self._is_recording = False
        self._step.run.stopping.streams.pop(self._step.key, None)

    async def read(self) -> bytes:
        """Return the next bytes, which are empty at the end."""
        if not self._is_recording:
            return await self._receive()
        try:
            return await self._record()
        except BaseException as error:
            self._stop_recording()
            self._step.fail(error)
            raise

    async def _receive(self) -> bytes:
        chunk: bytes = next(self._chunks, b"") if self._driver is IN_THREAD else await anext(self._chunks, b"")
        return chunk

    async def _record(self) -> bytes:
        """Read until there are bytes for the caller. The last ones are returned only after the stream is stored."""
        tape = self._tape
        step = self._step
        passed = b""
        with step.run.account.around_call(step.key):  # The cost arrives with the last chunk.
            while not tape.is_over:
                if passed:  # More events will follow, so the caller can have these bytes now.
                    return passed
                chunk = await self._receive()
                if not chunk:
                    tape.reader.end()
                    break
                passed = tape.feed(chunk)

        # The stream has ended.
        self._stop_recording()
        if tape.is_success:
            await step.end_stream(self._driver, tape.pack(step.times))
            step.shown.end()
        else:
            step.fail("the response is an error" if tape.has_failed else "the response was cut off")
        return passed + tape.withheld

    async def close(self) -> None:
        if self._is_recording:
            self._stop_recording()
            self._step.abandon()
            self._step.shown.end()
        await close_response(self._driver, self._response)


class StoredStream:
    """A replayed stream."""

    def __init__(self, driver: Driver, step: RequestStep, stored: Stored) -> None:
        self._driver = driver
        self._step = step
        self._parts = deque(split_body(stored))

    async def read(self) -> bytes:
        """Return the next bytes, which are empty at the end. The last part waits for its position in the journal."""
        while self._parts:
            part = self._parts.popleft()
            if not self._parts:
                await self._step.end_stream(self._driver, stored=None)
            if part:
                return part
        return b""

    async def close(self) -> None:
        self._parts.clear()


class SyncStream:
    def __init__(self, source: LiveStream | StoredStream) -> None:
        self._source = source

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        if chunk := run_blocking(self._source.read()):
            return chunk
        raise StopIteration

    def close(self) -> None:
        run_blocking(self._source.close())


class AsyncStream:
    def __init__(self, source: LiveStream | StoredStream) -> None:
        self._source = source

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        if chunk := await self._source.read():
            return chunk
        raise StopAsyncIteration

    async def aclose(self) -> None:
        await self._source.close()
