"""Transports for httpx and httpx2 that meter the requests of another transport.

The two libraries have the same interface but reject each other's objects, and either may be missing. `bind` therefore
adds the library's base class to the classes here.

An `Exchange` is one HTTP request with its response, and a `MeteredCall` (meter.py) is its accounting.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any, Self

from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, Driver, await_if_needed, run_blocking
from tenure._durable.attachment import current_run
from tenure._durable.calls import current_call
from tenure._inspection.library_errors.error_outcomes import NOT_DONE, Outcome, outcome_of, outcome_of_status
from tenure._jobs import views
from tenure._jobs.library_errors.provider_errors import LEFT_LIMIT, is_own_error
from tenure._jobs.library_errors.rejections import add_base, carried
from tenure._models.metering import background
from tenure._models.metering.backoff import Try
from tenure._models.metering.meter import Meter, MeteredCall
from tenure._models.metering.reads import Read
from tenure._models.metering.request_log import current_logs
from tenure._models.metering.requests import fetched_id, kind_of, parse_json
from tenure._models.metering.responses import COST_HEADER, ResponseReader
from tenure._models.providers.body_errors import BodyError
from tenure._models.providers.outages import RunRequests

# The request extension that keeps a second metered transport from counting the same request.
METERED = "tenure_metered"
# The SDKs of OpenAI and Anthropic count the earlier tries of a request in this header.
RETRY_HEADER = "x-stainless-retry-count"
ERROR_BYTES_MAX = 1 << 16
# The caller receives the decoded body, which these headers no longer describe.
ENCODING_HEADERS = (b"content-encoding", b"content-length")
REJECTS_USAGE = re.compile(rb"stream_options|include_usage")
IDENTIFIER = re.compile(r"/[^/]*\d[^/]{7,}")


@functools.cache
def bind(ours: type, base: type) -> Any:
    """Return a subclass of ``ours`` that the library of ``base`` accepts."""
    return type(ours.__name__, (ours, base), {"__module__": ours.__module__})


class Exchange:
    """One metered request and its response. This holds the steps that synchronous and asynchronous code share."""

    _try: Try  # set by `admit`

    def __init__(self, library: Any, meter: Meter, request: Any) -> None:
        self._library = library
        self._meter = meter
        self._request = request
        # The query is left out, because it can contain an API key.
        self._url = f"{request.url.scheme}://{request.url.netloc.decode()}{request.url.path}"
        self._handled = sys.exception()
        self._asked_for_usage = False
        self._has_noted_error = False
        self._reader: ResponseReader | None = None
        self._call: MeteredCall | None = None
        self._run = current_run()
        self._background_key: background.Key | None = None  # set if the response's cost may arrive with another request

    def prepare(self, content: bytes) -> MeteredCall | None:
        self._call = self._meter.prepare(self._url, self._request.url.path, content)
        return self._call

    async def admit(self, call: MeteredCall, driver: Driver) -> Any:
        """Wait for the budget and the limit. Return the caller's response if the request is withheld, or else None."""
        await call.admit(driver)
        model = call.request.alias or call.request.model or ""
        self._try = Try(call.run, self._url, model, self._request.content)
        try:
            if await self._try.is_admitted(driver):
                return None
        except BaseException as error:
            self._try.skip()
            call.report(error)
            call.free()
            raise
        call.report("not sent, because the model has not answered recent requests")
        call.free()
        return self._try.withheld_response(self._library)

    def outgoing(self, call: MeteredCall) -> Any:
        """Return the request to send. A stream also asks for its usage, unless a new body would break a signature."""
        request = self._request
        body = call.request.body_with_usage
        headers = request.headers.copy()
        extensions = {**request.extensions, METERED: True}
        is_signed = headers.get("authorization", "").startswith("AWS4-")
        if body is None or is_signed or self._url in self._meter.without_stream_options:
            stream = request.stream
        else:
            self._asked_for_usage = True
            stream = self._library.ByteStream(body)
            headers.pop("transfer-encoding", None)
            headers["content-length"] = str(len(body))
        return self._library.Request(request.method, request.url, headers=headers, stream=stream, extensions=extensions)

    def fail(self, call: MeteredCall, error: BaseException) -> None:
        """End the call after the transport has raised ``error``."""
        call.report(error)
        outcome = outcome_of(error, handled=self._handled, retries_known=True, trusts_503=True)
        _end(call, outcome)
        self._note_error(error, is_free=outcome == NOT_DONE)

    def _note_error(self, error: BaseException, *, is_free: bool = False) -> None:
        if isinstance(error, Exception):
            self._try.fail(is_free=is_free)
        else:
            self._try.cancel()

    def receive(self, call: MeteredCall, response: Any) -> bool:
        """Read the response's status and headers. Return whether it is an error whose body must be examined."""
        status = response.status_code
        if response.is_success:
            cost = response.headers.get(COST_HEADER)
            self._reader = ResponseReader(choices=call.request.choices, hide_usage=self._asked_for_usage, cost=cost)
            return False
        self._end_with_error_status(call, response)
        may_ask_for_pause = self._meter.limit is not None and (status >= 429 or status == 402)
        return self._may_reject_usage_option(status) or may_ask_for_pause

    def _end_with_error_status(self, call: MeteredCall, response: Any) -> None:
        status = response.status_code
        call.report(f"HTTP {status} {response.reason_phrase}")
        # The provider's own 500 is not billed. Behind a gateway's error, the model may have worked.
        is_providers_own = is_own_error(status, response.headers)
        outcome = NOT_DONE if is_providers_own else outcome_of_status(status)
        _end(call, outcome)

        # A failure counts toward the model's backoff. A rejection, such as a 400 or a 429, does not.
        is_rejection = outcome == NOT_DONE and not is_providers_own
        if is_rejection:
            self._try.skip()
        elif response.has_redirect_location:  # The HTTP client fetches the answer with another request.
            self._try.succeed()
        else:
            self._try.fail(is_free=is_providers_own)

    def _may_reject_usage_option(self, status: int) -> bool:
        return self._asked_for_usage and status in (400, 422)

    def watch(self, stored_id: str) -> None:
        """Read a stored response that the caller has fetched, in case it has finished in the background."""
        self._reader = ResponseReader()
        self._background_key = (self._request.url.netloc.decode(), stored_id)

    def must_resend(self, status: int, body: bytes) -> bool:
        """Return whether to send the request again without ``stream_options``, which `outgoing` has added."""
        is_option_rejected = self._may_reject_usage_option(status) and REJECTS_USAGE.search(body)
        if not is_option_rejected:
            return False
        self._meter.stop_asking_for_usage(self._url)
        # The meter remembers a limited number of URLs. For any further one, a resend would fail in the same way.
        return self._url in self._meter.without_stream_options

    def wrap(self, response: Any, body: Body) -> Any:
        """Return the response for the caller, which reads through ``body``."""
        # ``body`` is already decoded, so the headers about its encoding no longer apply.
        headers = [(name, value) for name, value in response.headers.raw if name.lower() not in ENCODING_HEADERS]
        extensions = dict(response.extensions)
        if self._meter.limit is not None and not response.is_success:
            # This client's limit handles the error, so no other limit must be held for it.
            extensions[LEFT_LIMIT] = True
        return self._library.Response(response.status_code, headers=headers, stream=body, extensions=extensions)

    def feed(self, chunk: bytes) -> bytes:
        """Read a chunk of the response. Return the bytes for the caller."""
        if self._reader is None:
            return chunk
        chunk = self._reader.feed(chunk)
        if self._call is not None:
            self._call.cover_output(self._reader)
        self._notice_background()
        self._notice_body_error()
        # Settle before the caller sees the last event, because it may stop reading there and never close the stream.
        if self._reader.final:
            self.finish()
        return chunk

    def end(self) -> bytes:
        """Finish the exchange at the end of the body. Return the remaining bytes for the caller."""
        if (reader := self._reader) is None:
            return b""
        rest = reader.end()
        if self._call is not None:
            self._call.cover_output(reader)
        self._notice_background()
        self._notice_body_error()
        if reader.latest is None and self._background_key is None:
            self._meter.warn_once(f"a response of {self._url} reported no usage, so its cost is unconfirmed")
        if reader.complete or reader.ended or reader.failed:
            self.finish()
        else:
            self.finish(ConnectionResetError("the response was cut off"))
        return rest

    def end_if_failed(self, *, is_at_end: bool) -> BodyError | None:
        """Return the exception for an error in the response, once no usage can follow."""
        reader = self._reader
        if reader is None or reader.error is None:
            return None
        is_poll = self._call is None and not reader.is_cut  # Its caller asks how a stored response stands.
        if is_poll or not (is_at_end or reader.closed or reader.final):
            return None
        self.finish()
        error = BodyError(reader.error, self._url)
        # Anthropic's SDK would take any other exception for a failed connection.
        if _is_from_anthropic(self._request) and "anthropic" in sys.modules:
            add_base(error, sys.modules["anthropic"].AnthropicError)
        return error

    def _notice_body_error(self) -> None:
        """Pass on an error before the caller sees it, because the caller may raise without closing the stream."""
        reader = self._reader
        if self._call is not None and reader is not None and reader.error is not None and not self._has_noted_error:
            self._has_noted_error = True
            self._try.note_body_error(BodyError(reader.error, self._url))

    def _notice_background(self) -> None:
        """Once a response turns out to run in the background, leave its reservation to background.py."""
        call = self._call
        reader = self._reader
        if call is None or reader is None or self._background_key:
            return
        is_background = call.request.background or reader.background
        if is_background and reader.id:
            self._background_key = (self._request.url.netloc.decode(), reader.id)
            background.expect(self._background_key, call)

    def finish(self, error: BaseException | None = None) -> None:
        """Report the outcome, and charge the usage that has been read. Repeating this charges nothing twice."""
        call = self._call
        reader = self._reader
        if reader is None:  # The response had an error status, which `receive` has handled.
            return
        if call is not None:  # A request that only fetches a stored response has no call.
            self._update_backoff(reader, error)
            self._report_end(call, reader, error)

        if self._background_key is not None:
            self._charge_background(self._background_key, reader)
        elif call is not None:
            call.finish(reader.latest, complete=reader.complete)

    def _report_end(self, call: MeteredCall, reader: ResponseReader, error: BaseException | None) -> None:
        if error is not None:
            call.report(error)
        elif reader.error is not None:
            call.report("the response is an error")
        elif self._background_key is not None:  # The request has ended, although its reservation stays open.
            call.report()

    def _charge_background(self, key: background.Key, reader: ResponseReader) -> None:
        """Charge a background response, if this is the first request to see its final usage."""
        is_poll = self._call is None and reader.background
        if is_poll and self._run is not None:
            # A run that reports no cost would be charged an estimate.
            self._run.account.charge(usd=0, tokens=0)
        if reader.complete and reader.latest is not None:
            background.count(key, reader.latest, self._meter, self._run, self._url)

    def _update_backoff(self, reader: ResponseReader, error: BaseException | None) -> None:
        if reader.failed:
            self._try.fail(is_free=False)
        elif error is not None:
            self._note_error(error)
        else:
            self._try.succeed()

    def __del__(self) -> None:
        """Charge a response that the caller has dropped without closing it."""
        if self._reader is not None and self._call is not None and self._background_key is None:
            self._call.abandon(self._reader.latest, complete=self._reader.complete)


def _end(call: MeteredCall, outcome: Outcome | None) -> None:
    """End a call that has no usage. Only a clear rejection frees its reservation."""
    if outcome == NOT_DONE:
        call.free()
    else:
        call.finish()


def _note_unmetered_post() -> None:
    """Note a request that may cost money, unless an effect keeps the next attempt from sending it again."""
    call = current_call.get()
    is_in_effect = call is not None and any(each.has_begun for each in call.with_parents())
    if not is_in_effect and (run := views.current_run()) is not None:
        run.account.notes(RunRequests).has_unmetered_post = True


def guard_for(request: Any) -> AbstractContextManager[None]:
    """Return a block whose errors of Tenure pass through the SDK that has made the request."""
    is_retry = request.headers.get(RETRY_HEADER, "0") != "0"
    return carried(through_anthropic=_is_from_anthropic(request), is_retry=is_retry)


def _is_from_anthropic(request: Any) -> bool:
    # The SDK's clients for Bedrock and Vertex send no version header.
    return "anthropic-version" in request.headers or "Anthropic" in request.headers.get("user-agent", "")


def _parse_error(body: bytes) -> dict[str, Any] | None:
    value = parse_json(body)
    if isinstance(value, list) and value:  # Gemini wraps the error of a stream in a list
        value = value[0]
    return value if isinstance(value, dict) else None


class Body:
    """The decoded body of a response. It is its own iterator, because SDKs drain a stream with a second loop."""

    def __init__(self, exchange: Exchange, response: Any) -> None:
        self._exchange = exchange
        self._response = response
        self._ended = False
        # The bytes that were read ahead of the caller, and the exception that follows them.
        self._ahead = b""
        self._failure = list[Exception]()

    def _take_ahead(self) -> bytes:
        """Return the bytes that were read ahead, once. After them, raise the error that follows."""
        ahead = self._ahead
        self._ahead = b""
        if not ahead and self._failure:
            raise self._failure.pop()
        return ahead

    def _pass(self, chunk: bytes | None) -> bytes:
        """Give the exchange a chunk, or None at the end of the body. Return the bytes for the caller."""
        self._ended = chunk is None
        self._ahead = self._exchange.end() if chunk is None else self._exchange.feed(chunk)
        if error := self._exchange.end_if_failed(is_at_end=self._ended):
            self._ended = True
            self._failure.append(error)
        return self._take_ahead()


class SyncBody(Body):
    def __init__(self, exchange: Exchange, response: Any) -> None:
        super().__init__(exchange, response)
        self._chunks: Iterator[bytes] = response.iter_bytes()

    def read_ahead(self) -> bytes:
        """Return the start of an error response. The caller can still read the whole body."""
        try:
            while len(self._ahead) < ERROR_BYTES_MAX:
                chunk = next(self._chunks, None)
                if chunk is None:
                    break
                self._ahead += chunk
        except Exception as error:  # noqa: BLE001  raised when the caller reads this far
            self._failure.append(error)
        return self._ahead

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        try:
            chunk = self._take_ahead()
            while not chunk and not self._ended:
                chunk = self._pass(next(self._chunks, None))
        except BaseException as error:
            self._ended = True
            self._exchange.finish(error)
            raise
        if not chunk:
            raise StopIteration
        return chunk

    def close(self) -> None:
        self._ended = True
        self._exchange.finish()
        self._response.close()


class AsyncBody(Body):
    def __init__(self, exchange: Exchange, response: Any) -> None:
        super().__init__(exchange, response)
        self._chunks: AsyncIterator[bytes] = response.aiter_bytes()

    async def read_ahead(self) -> bytes:
        """Return the start of an error response. The caller can still read the whole body."""
        try:
            while len(self._ahead) < ERROR_BYTES_MAX:
                chunk = await anext(self._chunks, None)
                if chunk is None:
                    break
                self._ahead += chunk
        except Exception as error:  # noqa: BLE001  raised when the caller reads this far
            self._failure.append(error)
        return self._ahead

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        try:
            chunk = self._take_ahead()
            while not chunk and not self._ended:
                chunk = self._pass(await anext(self._chunks, None))
        except BaseException as error:
            self._ended = True
            self._exchange.finish(error)
            raise
        if not chunk:
            raise StopAsyncIteration
        return chunk

    async def aclose(self) -> None:
        self._ended = True
        self._exchange.finish()
        await self._response.aclose()


class BaseTransport:
    def __init__(self, library: Any, meter: Meter, inner: Any) -> None:
        self._library = library
        self._meter = meter
        self._inner = inner

    def _exchange(self, request: Any) -> Exchange | None:
        """Return the exchange for a request that must be metered, or None."""
        if request.extensions.get(METERED):  # An outer metered transport already counts this request.
            return None
        kind = kind_of(request.method, request.url.path)
        if kind == "unknown":
            path = IDENTIFIER.sub("/ID", request.url.path)
            is_reserved = any(log.is_open for log in current_logs.get())
            if not is_reserved:
                remedy = "If it costs money, record that with run.spend(usd=...)"
                self._meter.warn_once(f"POST {path} is not metered. {remedy}")
            _note_unmetered_post()
        return Exchange(self._library, self._meter, request) if kind == "model" else None

    async def _send_unmetered(self, request: Any, driver: Driver, send: Callable[[Any], Any]) -> Any:
        run = views.current_run()
        if run is None or request.method != "GET":
            return await await_if_needed(send(request))
        run.account.has_replayed_poll = False
        stream_class = self._library.SyncByteStream if driver is IN_THREAD else self._library.AsyncByteStream
        read = bind(Read, stream_class)(run.account.notes(RunRequests).failed_reads, str(request.url))
        with read.noting_errors():
            response = await await_if_needed(send(request))
        read.receive(response)
        return response

    def _watch(self, request: Any, response: Any, make_body: Any) -> Any:
        """Return the response to a free request. If it is a stored response, read its usage on the way."""
        stored_id = fetched_id(request.method, request.url.path)
        if stored_id is None or not response.is_success:
            return response
        exchange = Exchange(self._library, self._meter, request)
        exchange.watch(stored_id)
        return exchange.wrap(response, make_body(exchange, response))

    async def _handle(
        self, request: Any, driver: Driver, read: Callable[[], Any], send: Callable[[Any], Any], make_body: Any
    ) -> Any:
        """Meter and send a request. With a blocking ``driver``, ``read`` and ``send`` block too."""
        exchange = self._exchange(request)
        call = None
        if exchange is not None:
            with guard_for(request):
                call = exchange.prepare(await await_if_needed(read()))
                withheld = None if call is None else await exchange.admit(call, driver)
                if withheld is not None:
                    return withheld
        # The request is not metered, but it may fetch a background response that has yet to be counted.
        if exchange is None or call is None:
            return self._watch(request, await self._send_unmetered(request, driver, send), make_body)
        try:
            response = await await_if_needed(send(exchange.outgoing(call)))
        except BaseException as error:
            exchange.fail(call, error)
            raise

        body = make_body(exchange, response)
        status = response.status_code
        must_examine_error = exchange.receive(call, response)
        if must_examine_error:
            close = body.close if driver is IN_THREAD else body.aclose
            try:
                text = await await_if_needed(body.read_ahead())
                # The server may have rejected the option that `outgoing` has added to ask for the usage.
                if exchange.must_resend(status, text):
                    await await_if_needed(close())
                    return await self._handle(request, driver, read, send, make_body)
                await driver.io(call.io_thread, lambda: call.hold_limit(status, response.headers, _parse_error(text)))
            except BaseException:
                await await_if_needed(close())
                raise
        return exchange.wrap(response, body)


class Transport(BaseTransport):
    def handle_request(self, request: Any) -> Any:
        body = bind(SyncBody, self._library.SyncByteStream)
        return run_blocking(self._handle(request, IN_THREAD, request.read, self._inner.handle_request, body))

    def close(self) -> None:
        self._inner.close()


class AsyncTransport(BaseTransport):
    async def handle_async_request(self, request: Any) -> Any:
        body = bind(AsyncBody, self._library.AsyncByteStream)
        return await self._handle(request, IN_LOOP, request.aread, self._inner.handle_async_request, body)

    async def aclose(self) -> None:
        await self._inner.aclose()
