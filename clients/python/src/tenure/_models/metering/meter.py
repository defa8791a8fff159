"""The accounting of metered HTTP requests: a reservation and a shared limit before each one, and its cost after it.

A request's *ceiling* is the highest cost of its model tokens. Its *fee* is what it costs beyond that, as for a hosted
tool. Requests of one *kind* have the same endpoint, model and tools, and reserve the highest recent fee of that kind.
"""

from __future__ import annotations

import functools
import logging
import re
import threading
import time
from collections import OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any

from tenure._base import errors
from tenure._base.amounts import AMOUNT_MAX
from tenure._base.durations import Seconds, seconds
from tenure._base.runtime.drivers import Driver
from tenure._base.text import shorten
from tenure._durable.attachment import current_run
from tenure._durable.state import RunState
from tenure._jobs.account import Account
from tenure._jobs.call_log import NAME_BYTES_MAX
from tenure._jobs.library_errors.provider_errors import classify_response
from tenure._jobs.waits import Wait, before_request, check_not_closing
from tenure._models.metering import prices
from tenure._models.metering.budgets import (
    ANSWERED,
    Reservation,
    enlarge,
    leave_unconfirmed,
    note_sending,
    open_for_request,
)
from tenure._models.metering.fees import warn_if_capped
from tenure._models.metering.limits import Limit, limit_of, take_for_run, try_hold
from tenure._models.metering.request_log import cause_of, current_logs
from tenure._models.metering.requests import Assumptions, ModelRequest, as_object, read_request
from tenure._models.metering.responses import ResponseReader, stored_sizes
from tenure._models.metering.usage import Price, max_cost, read_usage
from tenure.v1 import job_pb2

log = logging.getLogger("tenure")

SIZES_MAX = 10_000
NOTES_MAX = 100
# A fee that raises reservations expires. Otherwise one costly call could keep all later ones from fitting a budget.
FEES_MAX = 1_000
FEE_AGE_S = 3_600
# A reservation grows this much beyond the output that has arrived, so that not every event has to be priced.
GROWTH = 1.05
MODEL_SOCKETS = re.compile(r"/(responses|realtime|live)(/|$)|BidiGenerate")

# A shared limit's name, the longest wait for it, and the priority in its queue.
LimitUse = tuple[str, Seconds, int | None]


class Meter:
    """The settings and the memory of one metered client. Thread-safe, and shared by all runs that use the client."""

    def __init__(
        self,
        limit: LimitUse | None,
        price: Price | None,
        provider: str | None,
        models: Mapping[str, str],
        assumed: Assumptions,
        wait: float,
        needs_run: bool,
    ) -> None:
        self.limit = limit
        self.price = price
        self._provider = provider
        self._assumed = assumed
        self._needs_run = needs_run
        self.wait = wait
        self._models = models
        self._lock = threading.Lock()
        # For each kind of request, the most that one has recently cost beyond its tokens' ceiling, and when.
        self._fees: OrderedDict[int, tuple[int, float]] = OrderedDict()
        # The model tokens of recent responses and their items, to which a later request can refer by ID.
        self._sizes: OrderedDict[str, int] = OrderedDict()
        self._warned: set[str] = set()
        # The API URLs that reject `stream_options`.
        self.without_stream_options: set[str] = set()

    def prepare(self, url: str, path: str, content: bytes) -> MeteredCall | None:
        """Return the call to account for, or None if the request is allowed to go uncounted."""
        run = current_run()
        if run is not None:
            is_inside_reservation = any(each.is_open for each in current_logs.get())
            if is_inside_reservation:
                raise errors.InvalidArgument(
                    f"a metered client was asked to call {path} inside a run.reserve block. Both would count the cost, "
                    "so the request was not sent. Remove the reservation, or move this call out of its block"
                )
            request = read_request(path, content, self._assumed, self._sizes.get, self._models)
            return MeteredCall(self, run, request, url)
        if self._needs_run:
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
        """Note the sizes of a response and its items, to bound later requests that refer to them by ID."""
        with self._lock:
            for name, size in stored_sizes(answer, tokens):
                self._sizes[name] = size
                if len(self._sizes) > SIZES_MAX:
                    self._sizes.popitem(last=False)

    def fee_of(self, kind: int) -> int:
        """Return the amount to reserve for this kind of request in addition to its tokens."""
        fee_micros, seen_at = self._fees.get(kind, (0, 0.0))
        return fee_micros if time.monotonic() - seen_at < FEE_AGE_S else 0

    def learn_fee(self, kind: int, fee_micros: int) -> None:
        """Note that a request has cost ``fee_micros`` more than its tokens' ceiling. The highest recent fee is kept."""
        with self._lock:
            if fee_micros > 0 and fee_micros >= self.fee_of(kind):
                self._fees[kind] = fee_micros, time.monotonic()
                if len(self._fees) > FEES_MAX:
                    self._fees.popitem(last=False)

    def provider_of(self, url: str, mapped: str | None) -> str | None:
        """Return the provider whose prices apply, or None to let the model's name select the provider.

        ``mapped`` is the model that the user's ``models=`` gives for an alias. A reseller may not list that name.
        """
        provider = self._provider or url
        if mapped and prices.find(answered=None, requested=mapped, provider=provider, hint=None) is None:
            return None
        return provider

    def read(
        self, answer: dict[str, Any], url: str, account: Account, request: ModelRequest | None = None
    ) -> tuple[int | None, int]:
        """Return a response's millionths of a dollar and model tokens. Warn about the fees that they leave out."""
        answered = answer.get("model")
        unpriced = list[str]()
        # ``mapped`` is the model behind an alias. It replaces the response's model only if that is the alias itself.
        if request is None:  # The response was fetched by its ID.
            model = self._models.get(str(answered))
            mapped = model
            names_alias = True
        else:
            model = request.model
            mapped = model if request.alias else None
            names_alias = answered == request.alias
            unpriced = list(request.unpriced)
            answer = _with_hosted_tools(answer, request)
            if request.tier and self.price is None and not _names_tier(answer):
                unpriced.append(f"the service tier {request.tier}")
        if mapped and names_alias:
            answer = {**answer, "model": mapped}
        try:
            usd_micros, tokens = read_usage(
                answer,
                self.price,
                model=model,
                provider=self.provider_of(url, mapped),
                unpriced=lambda more: warn_if_capped(account, [*unpriced, *more]),
            )
        except Exception as error:  # noqa: BLE001  the call is paid, so the caller must get its response
            self.warn_once(f"could not read the usage of a response, so its reservation counts: {error}")
            return None, 0
        if usd_micros is not None:
            usd_micros = min(usd_micros, AMOUNT_MAX)
        return usd_micros, min(tokens, AMOUNT_MAX)

    def may_be_background(self, answer: dict[str, Any]) -> bool:
        """Return whether a fetched response may have run in the background, and so may not have been counted."""
        if str(answer.get("id")) in self._sizes:  # This client has counted it.
            return False
        if "background" in answer:
            return bool(answer["background"])
        # OpenAI sets that field on every background response. Gemini never does, so its responses cannot be ruled out.
        is_from_openai = answer.get("object") == "response"
        return not is_from_openai

    def charge(self, run: RunState, answer: dict[str, Any], url: str) -> None:
        """Charge a response that has no reservation."""
        usd_micros, tokens = self.read(answer, url, run.account)
        self.remember(answer, tokens)
        run.account.has_metered = True
        run.account.charge(usd_micros, tokens)
        run.calls.current().charge(usd_micros, tokens)

    def stop_asking_for_usage(self, url: str) -> None:
        """Note that an endpoint rejects `stream_options`, unless too many such endpoints are known."""
        if len(self.without_stream_options) < NOTES_MAX:
            self.without_stream_options.add(url)


class MeteredCall:
    """One paid request of one run. The first of `free` and `finish` ends it, and later calls do nothing."""

    def __init__(self, meter: Meter, run: RunState, request: ModelRequest, url: str) -> None:
        self.request = request
        self.run = run
        self.io_thread = run.connection.io_thread
        self._meter = meter
        self._url = url

        self._provider = meter.provider_of(url, request.model if request.alias else None)
        self._kind = hash((url, request.alias, request.model, repr(request.hosted), request.unpriced))
        self._fee_micros = meter.fee_of(self._kind)
        self._ceiling_micros = self._plan_reservation(request.output)

        # A request directly inside a loop's turn is shown as that turn.
        self._entry = run.calls.current()
        model = shorten(request.alias or request.model or "model", NAME_BYTES_MAX)
        self._is_turn = self._entry.message.kind == job_pb2.CALL_KIND_MODEL
        if self._is_turn:
            turn = self._entry.message.detail.partition(",")[0]  # without the model of an earlier try
            self._entry.message.detail = f"{turn}, {model}"
        else:
            self._entry = run.calls.start(job_pb2.CALL_KIND_MODEL, model)

        with self._entry.entered():
            self._reservation = Reservation(
                run.active, _dollars(self._reserved_micros), self._reserved_tokens, price=None, wait=meter.wait
            )
        run.account.has_metered = True
        self._ended = threading.Lock()  # acquired by the call that ends the request, and never released
        self.cause = "no_usage"  # why the cost is unconfirmed, if it ends that way
        self._limit = None if meter.limit is None else self._make_limit(meter.limit)

    def _plan_reservation(self, output: int) -> int | None:
        """Set the amounts to reserve for this many tokens of output. Return their ceiling, or None without a price."""
        request = self.request
        ceiling_micros = max_cost(request.model, request.input, output, self._meter.price, provider=self._provider)
        self._reserved_micros = None if ceiling_micros is None else min(ceiling_micros + self._fee_micros, AMOUNT_MAX)
        self._reserved_tokens = min(request.input + output, AMOUNT_MAX)
        self._reserved_output = output
        return ceiling_micros

    def _make_limit(self, use: LimitUse) -> Limit:
        name, wait, priority = use
        # The wait must end before the run times out, because a timeout would use up an attempt.
        if seconds(wait, "wait") > self.run.remaining() / 2:
            wait = self.run.remaining() / 2
        return limit_of(self.run.connection, name, self.request.typical, wait, priority)

    @property
    def is_open(self) -> bool:
        return not self._ended.locked()

    # ---- before the request --------------------------------------------------------------------------------------

    async def admit(self, driver: Driver) -> None:
        """Reserve the request's highest cost, and wait for the shared limit."""
        try:
            await self._admit(driver)
        except BaseException as error:
            self.report(error)
            raise
        note_sending(self._reservation)

    async def _admit(self, driver: Driver) -> None:
        await open_for_request(self._reservation, driver)
        self._require_price()
        if (limit := self._limit) is not None:
            try:
                take = functools.partial(take_for_run, limit, self._entry, Wait(self.run.active))
                with before_request():
                    await driver.io(self.io_thread, take)
                self.run.raise_if_cancelled()
            except BaseException as error:
                self.free()
                if isinstance(error, errors.RunEnded):
                    await check_not_closing(self.run.active, driver)  # Only now, because others may need the amount.
                raise

    def _require_price(self) -> None:
        """Reject a request for a model without a known price, if the run has a cap in dollars.

        Call this after opening the reservation, because only then does the run know which units are capped.
        """
        if self._reserved_micros is None and self.run.account.caps_dollars:
            self.free()
            raise errors.InvalidArgument(
                f"job {self.run.job} has a cap in dollars, but the price of model {self.request.model!r} is unknown, "
                "so the request was not sent. If that names a deployment or a router, create the metered client with "
                f"models={{{self.request.model!r}: 'gpt-5'}}, naming the model behind it. Otherwise install or upgrade "
                "genai-prices, or pass price=tenure.Price(input=..., output=...). For a model that costs nothing, both "
                "prices are 0"
            )

    # ---- after the request ---------------------------------------------------------------------------------------

    def cover_output(self, reader: ResponseReader) -> None:
        """Keep the reservation above the output that has arrived. However the response ends, that much then counts."""
        # An estimate can be too high, so only a certain count shows that a provider has exceeded a stated maximum.
        arrived = reader.output_tokens if self.request.is_unbounded else reader.output_events
        if arrived > self._reserved_output and self.is_open:
            self._plan_reservation(int(arrived * GROWTH))
            enlarge(self._reservation, self._reserved_micros, self._reserved_tokens)

    def report(self, error: BaseException | str | None = None) -> None:
        """End the request's entry in the run's call log, and remember the cause of an error."""
        if error is not None:
            self.cause = cause_of(error)
        if self._is_turn:  # The entry belongs to a loop's turn, which continues if the SDK retries the request.
            return
        if error is not None:
            self._entry.fail(error)
        self._entry.end()

    async def hold_limit(self, status: int, headers: Mapping[str, str], body: dict[str, Any] | None) -> None:
        """Hold the shared limit on all replicas, if the provider's error response asks for a pause."""
        verdict = classify_response(status, headers, body, self._url)
        if self._limit is not None and verdict.defer and verdict.after:
            await try_hold(self._limit, verdict.after, verdict.reason)

    def free(self) -> None:
        """Free the reservation, because the provider is known not to have processed the request."""
        if self._ended.acquire(blocking=False):
            self._reservation.free()

    def finish(self, answer: dict[str, Any] | None = None, *, complete: bool = False) -> None:
        """Charge the usage in ``answer``.

        If that usage is missing or not ``complete``, at least the reserved amount counts, as an unconfirmed cost.
        """
        # Only the first call ends the request.
        if not self._ended.acquire(blocking=False):
            return
        self.report()
        if answer is None:
            warn_if_capped(self.run.account, self.request.unpriced)
            leave_unconfirmed(self._reservation, self.cause)
            return
        usd_micros, tokens = self._meter.read(answer, self._url, self.run.account, self.request)
        if usd_micros is not None and self._ceiling_micros is not None:
            self._meter.learn_fee(self._kind, usd_micros - self._ceiling_micros)

        is_confirmed = complete and (tokens or usd_micros)
        if is_confirmed:
            self._meter.remember(answer, tokens)
            self._reservation.settle(usd=_dollars(usd_micros), tokens=tokens or None)
            return
        leave_unconfirmed(self._reservation, self.cause)
        self._charge_excess(usd_micros, tokens)

    def _charge_excess(self, usd_micros: int | None, tokens: int) -> None:
        """Charge the part of an incomplete usage that exceeds the reservation."""
        reserved_micros = self._reserved_micros or 0
        excess_micros = None if usd_micros is None else max(usd_micros - reserved_micros, 0)
        excess_tokens = max(tokens - self._reserved_tokens, 0)
        if excess_micros or excess_tokens:
            self.run.account.charge(excess_micros, excess_tokens, in_doubt=True, failed=self.cause not in ANSWERED)
            self._entry.charge(excess_micros, excess_tokens)

    def abandon(self, answer: dict[str, Any] | None, *, complete: bool) -> None:
        """Finish the call from ``__del__``, by passing it to the I/O thread.

        ``__del__`` can run while its thread holds the account's lock, so calling `finish` here could deadlock.
        """
        if self.is_open:
            with suppress(RuntimeError):  # the process is exiting
                self.io_thread.loop.call_soon_threadsafe(lambda: self.finish(answer, complete=complete))


def notice_websocket(path: str) -> None:
    """Warn about a WebSocket to a model. The SDKs open those without their HTTP client, so nothing can meter them."""
    run = current_run()
    if run is None:
        return
    if found := MODEL_SOCKETS.search(path.partition("?")[0]):
        warn_if_capped(run.account, [f"the WebSocket to {found[0].rstrip('/')}"])


def _with_hosted_tools(answer: dict[str, Any], request: ModelRequest) -> dict[str, Any]:
    """Add the request's hosted tools, whose settings decide their price. A response may omit them."""
    tools = answer.get("tools")
    stated_tools = tools if isinstance(tools, list) else []
    return {**answer, "tools": [*stated_tools, *request.hosted]}


def _names_tier(answer: dict[str, Any]) -> bool:
    """Return whether a response states the service tier that has served it."""
    holders = (answer, as_object(answer.get("usage")), as_object(answer.get("usageMetadata")))
    return any(each.get(key) for each in holders for key in ("service_tier", "serviceTier", "trafficType"))


def _dollars(micros: int | None) -> Decimal | None:
    return None if micros is None else Decimal(micros).scaleb(-6)
