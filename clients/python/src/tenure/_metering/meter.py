"""The accounting of metered HTTP requests: a reservation and a shared limit before each one, and its cost after it."""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any

from tenure import errors
from tenure._effects.drivers import Driver
from tenure._effects.state import RunState
from tenure._metering.request_log import current_logs
from tenure._metering.requests import Assumptions, ModelRequest, read_request
from tenure._metering.responses import stored_sizes
from tenure._providers.errors import classify_response
from tenure.budgets import Reservation, open_for_request
from tenure.durations import Seconds, seconds
from tenure.limits import Limit, limit_of, take_for_run, try_hold
from tenure.run import current, state_of
from tenure.usage import AMOUNT_MAX, Price, max_cost, read_usage

__all__ = ["Call", "LimitUse", "Meter"]

log = logging.getLogger("tenure")

SIZES_MAX, NOTES_MAX = 10_000, 100

# A shared limit's name, the longest wait for it, and the priority in its queue.
LimitUse = tuple[str, Seconds, int | None]


class Meter:
    """The settings and the memory of one metered client. Thread-safe, and shared by all runs that use the client."""

    def __init__(
        self,
        limit: LimitUse | None,
        price: Price | None,
        provider: str | None,
        assumed: Assumptions,
        wait: float,
        strict: bool,
    ) -> None:
        self.limit, self.price, self._provider, self._assumed, self._strict = limit, price, provider, assumed, strict
        self.wait, self._lock = wait, threading.Lock()
        # The model tokens of recent responses and their items, to which a later request can refer by ID.
        self._sizes: OrderedDict[str, int] = OrderedDict()
        self._warned: set[str] = set()
        # The API URLs that reject `stream_options`.
        self.without_stream_options: set[str] = set()

    def prepare(self, url: str, path: str, content: bytes) -> Call | None:
        """Return the call to account for, or None if the request is allowed to go uncounted."""
        run = current.get(None)
        if run is not None:
            if any(each.is_open for each in current_logs.get()):
                raise errors.InvalidArgument(
                    f"a metered client was asked to call {path} inside a run.reserve block. Both would count the cost, "
                    "so the request was not sent. Remove the reservation, or move this call out of its block"
                )
            request = read_request(path, content, self._assumed, self._sizes.get)
            return Call(self, state_of(run), request, self._provider or url)
        if self._strict:
            raise errors.InvalidArgument(
                f"a metered client was asked to call {path} outside a run, so no budget could be charged and the "
                "request was not sent. In a handler's own thread, make the call through contextvars.copy_context().run."
                " To send such requests uncounted, create the client with outside_run='allow'"
            )
        self.warn_once("a model request was made outside a run. Such requests count toward no budget and no limit")
        return None

    def warn_once(self, text: str) -> None:
        with self._lock:
            if text in self._warned or len(self._warned) >= NOTES_MAX:
                return
            self._warned.add(text)
        log.warning("%s", text)

    def remember(self, answer: dict[str, Any], tokens: int) -> None:
        with self._lock:
            for name, size in stored_sizes(answer, tokens):
                self._sizes[name] = size
                if len(self._sizes) > SIZES_MAX:
                    self._sizes.popitem(last=False)

    def stop_asking_for_usage(self, url: str) -> None:
        if len(self.without_stream_options) < NOTES_MAX:
            self.without_stream_options.add(url)


class Call:
    """One paid request of one run. The first of `free` and `finish` ends it, and later calls do nothing."""

    def __init__(self, meter: Meter, run: RunState, request: ModelRequest, provider: str) -> None:
        self.request, self.io_thread = request, run.connection.io_thread
        self._meter, self._run, self._provider = meter, run, provider
        usd = max_cost(request.model, request.input, request.output, meter.price, provider=provider)
        self._usd = None if usd is None else min(usd, AMOUNT_MAX)
        self._tokens = min(request.input + request.output, AMOUNT_MAX)
        self._reservation = Reservation(run, _dollars(self._usd), self._tokens, None, meter.wait)
        run.account.has_metered = True
        self._ended = threading.Lock()
        self._limit: Limit | None = None
        if meter.limit is not None:
            name, wait, priority = meter.limit
            # The wait must end before the run times out, because a timeout would use up an attempt.
            wait = min(seconds(wait, "wait"), run.remaining() / 2)
            self._limit = limit_of(run.connection, name, request.typical, wait, priority)

    # ---- before the request --------------------------------------------------------------------------------------

    async def admit(self, driver: Driver) -> None:
        """Reserve the request's highest cost, and wait for the shared limit."""
        await open_for_request(self._reservation, driver)
        self._require_price()
        if (limit := self._limit) is not None:
            try:
                await driver.io(self.io_thread, lambda: self._take_from(limit))
            except BaseException:
                self.free()
                raise

    def _require_price(self) -> None:
        """Reject a request that a cap in dollars could not bound. Only an admitted run knows which units are capped."""
        if self._usd is None and self._run.account.caps_dollars:
            self.free()
            raise errors.InvalidArgument(
                f"job {self._run.job} has a cap in dollars, but the price of model {self.request.model!r} is unknown, "
                "so the request was not sent. Install or upgrade genai-prices, or create the metered client with "
                "price=tenure.Price(input=..., output=...). For a model that costs nothing, both prices are 0"
            )

    async def _take_from(self, limit: Limit) -> None:
        await take_for_run(limit, self._run.run_id)
        self._run.raise_if_cancelled()

    # ---- after the request ---------------------------------------------------------------------------------------

    async def hold_limit(self, status: int, headers: Mapping[str, str], body: dict[str, Any] | None) -> None:
        """Hold the shared limit on all replicas, if the provider's error response asks for a pause."""
        verdict = classify_response(status, headers, body)
        if self._limit is not None and verdict.defer and verdict.after:
            await try_hold(self._limit, verdict.after, verdict.reason)

    def free(self) -> None:
        """Free the reservation, because the provider is known not to have processed the request."""
        if self._ended.acquire(blocking=False):
            self._reservation.free()

    def finish(self, answer: dict[str, Any] | None = None, *, complete: bool = False) -> None:
        """Charge the usage in ``answer``. Unless it is ``complete``, at least the reservation counts, as in doubt."""
        if not self._ended.acquire(blocking=False):
            return
        usd, tokens = self._read(answer)
        if complete and answer is not None and tokens:
            self._meter.remember(answer, tokens)
            self._reservation.settle(usd=_dollars(usd), tokens=tokens)
            return
        self._reservation.doubt()
        more_usd = None if usd is None else max(usd - (self._usd or 0), 0)
        if more_usd or tokens > self._tokens:
            self._run.account.charge(more_usd, max(tokens - self._tokens, 0), in_doubt=True)

    def _read(self, answer: dict[str, Any] | None) -> tuple[int | None, int]:
        if answer is None:
            return None, 0
        try:
            usd, tokens = read_usage(answer, self._meter.price, model=self.request.model, provider=self._provider)
        except Exception as error:  # noqa: BLE001  the call is paid, so the caller must get its response
            self._meter.warn_once(f"could not read the usage of a response, so its reservation counts: {error}")
            return None, 0
        return None if usd is None else min(usd, AMOUNT_MAX), min(tokens, AMOUNT_MAX)

    def abandon(self, answer: dict[str, Any] | None, *, complete: bool) -> None:
        """Finish the call on the I/O thread. A finalizer can run while its own thread holds the account's lock."""
        if not self._ended.locked():
            with suppress(RuntimeError):  # the process is exiting
                self.io_thread.loop.call_soon_threadsafe(lambda: self.finish(answer, complete=complete))


def _dollars(micros: int | None) -> Decimal | None:
    return None if micros is None else Decimal(micros).scaleb(-6)
