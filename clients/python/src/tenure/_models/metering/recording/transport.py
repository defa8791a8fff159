"""Metered transports that also record. A replay never comes to the meter, so it needs no budget and no shared limit.

A `Tape` collects a response's body for storage. A *ticket* is a step with the ID of a background response, so that a
later try can fetch that response and need not ask the model again.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, Driver, await_if_needed, run_blocking
from tenure._durable.attachment import find_run
from tenure._durable.calls import current_call
from tenure._durable.state import RunState
from tenure._models.metering.recording.identity import identify
from tenure._models.metering.recording.steps import RequestStep, memory_of
from tenure._models.metering.recording.streams import (
    AsyncStream,
    LiveStream,
    StoredStream,
    SyncStream,
    close_response,
)
from tenure._models.metering.recording.tape import Stored, Tape, split_body
from tenure._models.metering.requests import kind_of
from tenure._models.metering.transport import METERED, AsyncTransport, Transport, bind, guard_for

BODY_HEADERS = (b"content-length", b"content-type", b"transfer-encoding")
EXPIRED = (404, 410)


class RequestFailed(Exception):
    """Ends the step of a request whose caller gets an error response."""


class Recording:
    """One request. ``send`` is the metered transport, and blocks if the driver does."""

    def __init__(self, library: Any, driver: Driver, request: Any, send: Callable[[Any], Any]) -> None:
        self._library = library
        self._driver = driver
        self._request = request
        self._send = send
        # The query is left out, because it can contain an API key.
        self._url = f"{request.url.netloc.decode()}{request.url.path.rstrip('/')}"
        self._response: Any = None

    async def handle(self) -> Any:
        """Record or replay a model request, or a fetch of its background response. Send any other request as it is."""
        request = self._request
        run = find_run()
        if run is not None and not request.extensions.get(METERED):
            with guard_for(request):
                # An enclosing step, effect or turn of an adapter stores its own result.
                if kind_of(request.method, request.url.path) == "model" and current_call.get() is None:
                    return await self._record(run)
                is_fetch = request.method == "GET" and request.url.params.get("stream") != "true"
                known = memory_of(run).background.get(self._url) if is_fetch else None
                if isinstance(known, RequestStep):  # The response is still pending.
                    return await self._poll(known)
                if known:  # The response has ended, and is stored.
                    return self._rebuild(known)
        return await await_if_needed(self._send(request))

    async def _record(self, run: RunState) -> Any:
        """Run a model request as a step. Return the provider's response, or one that is rebuilt from the store."""
        step = RequestStep(run, identify(self._url, await self._read(self._request)))
        try:
            stored = await step.begin(self._driver, functools.partial(self._ask, step))
        except RequestFailed:  # The SDK gets the error response, and decides whether to retry.
            return self._response
        except BaseException:
            if self._response is not None:
                await close_response(self._driver, self._response)
            raise

        is_live_stream = stored is None and step.identity.is_stream
        if is_live_stream:
            return self._with_body(self._stream(LiveStream(self._driver, step, self._response)))
        step.shown.end()
        is_live = self._response is not None
        if stored is None or is_live:
            return self._response

        return self._replay(step, stored)

    def _replay(self, step: RequestStep, stored: Stored) -> Any:
        # The SDK may go on to poll a background response, and must get the stored one.
        if stored["background"]:
            step.memory.background[f"{self._url}/{stored['background']}"] = stored
        if step.identity.is_stream:
            return self._rebuild(stored, self._stream(StoredStream(self._driver, step, stored)))
        return self._rebuild(stored)

    async def _ask(self, step: RequestStep) -> Stored | None:
        """Send the request and return the result to store.

        Return None for a stream or a pending background response, which are stored when they end.
        """
        if step.identity.is_stream:
            await self._open(self._request)
            return None
        resumed = await self._resume(step) if step.identity.is_background else None
        tape = await self._fetch(self._request) if resumed is None else resumed
        response_id = ""
        if step.identity.is_background and tape.reader.id:
            response_id = tape.reader.id
        if tape.is_success:
            return tape.pack(step.times, response_id)
        can_be_polled = tape.is_pending and bool(response_id)
        if not can_be_polled:
            raise RequestFailed("the response is an error" if tape.has_failed else "the response is incomplete")

        # The provider works in the background. Keep the response's ID, so that `_poll` stores the result.
        if resumed is None:
            await step.save_ticket(self._driver, response_id)
        step.memory.background[f"{self._url}/{response_id}"] = step
        return None

    # ---- background responses ----------------------------------------------------------------------------------------

    async def _resume(self, step: RequestStep) -> Tape | None:
        """Fetch the response that an earlier try has started. Return None if the model must be asked."""
        ticket = await step.load_ticket(self._driver)
        if ticket is None:
            return None
        response_id, times = ticket
        request = self._request
        url = request.url.copy_with(path=f"{request.url.path.rstrip('/')}/{response_id}")
        headers = [(name, value) for name, value in request.headers.raw if name.lower() not in BODY_HEADERS]
        try:
            tape = await self._fetch(self._library.Request("GET", url, headers=headers, extensions=request.extensions))
        except RequestFailed:
            if self._response.status_code not in EXPIRED:
                raise
            await close_response(self._driver, self._response)
            return None
        if tape.has_failed:
            return None
        step.reach(times)
        return tape

    async def _poll(self, step: RequestStep) -> Any:
        """Fetch a pending background response. If it has ended, store it or fail the step that has started it."""
        try:
            with step.run.account.around_call(step.key):
                tape = await self._fetch(self._request)
        except RequestFailed as error:
            if self._response.status_code in EXPIRED:
                self._fail_once(step, str(error))
            return self._response
        if tape.is_success:
            response_id = self._url.rpartition("/")[2]
            stored = tape.pack(step.times, response_id)
            await step.save(self._driver, stored)
            step.memory.background[self._url] = stored
        elif tape.has_failed:
            self._fail_once(step, "the background response has failed")
        return self._response

    def _fail_once(self, step: RequestStep, why: str) -> None:
        """Forget a background response and fail its step, unless an overlapping poll has already done so."""
        if step.memory.background.pop(self._url, None) is not None:
            step.fail(why)

    # ---- the HTTP library --------------------------------------------------------------------------------------------

    async def _open(self, request: Any) -> None:
        """Send a request and keep its response, with the body unread. Raise RequestFailed for an error status."""
        self._response = await await_if_needed(self._send(request))
        if not self._response.is_success:
            raise RequestFailed(f"HTTP {self._response.status_code} {self._response.reason_phrase}")

    async def _fetch(self, request: Any) -> Tape:
        """Send a request and read its whole body. The caller can still read that from ``_response``."""
        await self._open(request)
        try:
            body = await self._read(self._response)
        finally:
            await close_response(self._driver, self._response)
        # Return an unread copy to httpx, which sets `elapsed` only on a response that it reads itself.
        self._response = self._with_body(self._library.ByteStream(body))
        return Tape.of(self._response.headers, body)

    async def _read(self, message: Any) -> bytes:
        content: bytes = message.read() if self._driver is IN_THREAD else await message.aread()
        return content

    def _stream(self, source: LiveStream | StoredStream) -> Any:
        """Wrap a source in the stream class that the HTTP library accepts."""
        if self._driver is IN_THREAD:
            return bind(SyncStream, self._library.SyncByteStream)(source)
        return bind(AsyncStream, self._library.AsyncByteStream)(source)

    def _with_body(self, stream: Any) -> Any:
        live = self._response
        return self._library.Response(live.status_code, headers=live.headers, stream=stream, extensions=live.extensions)

    def _rebuild(self, stored: Stored, stream: Any = None) -> Any:
        stream = stream or self._library.ByteStream(b"".join(split_body(stored)))
        return self._library.Response(200, headers=stored["headers"], stream=stream)


class RecordingTransport(Transport):
    def handle_request(self, request: Any) -> Any:
        return run_blocking(Recording(self._library, IN_THREAD, request, super().handle_request).handle())


class AsyncRecordingTransport(AsyncTransport):
    async def handle_async_request(self, request: Any) -> Any:
        return await Recording(self._library, IN_LOOP, request, super().handle_async_request).handle()
