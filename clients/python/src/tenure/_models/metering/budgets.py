"""Reservations and costs of model calls: `Run.reserve` and `Run.spend`.

* A reservation ends in one of three ways: it is settled with the real cost, it is freed, or it stays unconfirmed.
* An unconfirmed reservation counts in full, because the model may have done the work.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import copy_context
from types import TracebackType
from typing import Any

from tenure._base import errors
from tenure._base.amounts import Cost, Dollars
from tenure._base.default_waits import DefaultWait
from tenure._base.durations import Seconds, seconds
from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, Driver
from tenure._jobs.account import Account
from tenure._jobs.active_run import ActiveRun
from tenure._jobs.activity import Block
from tenure._jobs.waits import Wait, before_request
from tenure._models.metering.fees import warn_if_capped
from tenure._models.metering.request_log import RequestLog, cause_of
from tenure._models.metering.usage import Price, highest_cost, micros, read_tokens, read_usage, validate_tokens

log = logging.getLogger("tenure")

WARNINGS_MAX = 100
# These causes leave a cost unconfirmed although the provider has answered the call.
ANSWERED = ("no_usage", "background")


class Reservation:
    """A reservation of the maximum cost of one call. `Run.reserve` creates it, for ``async with`` or ``with``."""

    __slots__ = (
        "_account",
        "_block",
        "_call_entry",
        "_model",
        "_open",
        "_price",
        "_requests",
        "_run",
        "_tokens",
        "_usd_micros",
        "_wait",
    )

    def __init__(
        self,
        run: ActiveRun,
        usd: Dollars | None,
        tokens: int | None,
        price: Price | None,
        wait: Seconds,
        model: str | None = None,
    ) -> None:
        if usd is None and tokens is None:
            raise errors.InvalidArgument("pass the maximum cost of the call: run.reserve(usd=..., tokens=...)")
        self._run = run
        self._account = run.account
        self._call_entry = run.calls.current()
        self._price = price
        self._model = model
        self._wait = wait
        self._usd_micros, self._tokens = amounts(self._account, None, usd, tokens, price, model)
        self._open: bool | None = None  # None until the block is entered

    def settle(self, usage: object = None, *, usd: Dollars | None = None, tokens: int | None = None) -> None:
        """Record the real cost of the call, and free the rest of the reservation. Call this once, inside the block.

        ``usage`` is a provider's or framework's usage object, or the response that contains one. Both can also be
        passed as a dict. ``usd`` and ``tokens`` override the amounts in ``usage``. If dollars or tokens remain unknown,
        for example because ``usage`` cannot be read, the reserved amount counts as unconfirmed.

        For a stream, pass its last chunk or event, or Anthropic's ``get_final_message()``. A chat stream needs
        ``stream_options={"include_usage": True}``. Bedrock, the OpenAI Agents SDK and LangChain's ``usage_metadata``
        name no model, so reserve with ``model=``. That covers no searches, image tool, advisor model or compaction:
        reserve ``usd=`` for such calls.
        """
        self._require_open()
        usd_micros, tokens = amounts(self._account, usage, usd, tokens, self._price, self._model)
        lacks_usd = usd_micros is None and self._usd_micros
        lacks_tokens = tokens is None and self._tokens
        if lacks_usd or lacks_tokens:
            self._account.count_cause("no_usage")
        # For a unit whose real amount is unknown, the reserved amount becomes an unconfirmed cost.
        if usd_micros is None and self._usd_micros is not None:
            self._charge(self._usd_micros, tokens=None, freed_usd_micros=self._usd_micros, in_doubt=True)
            self._usd_micros = None
        if tokens is None and self._tokens is not None:
            self._charge(usd_micros=None, tokens=self._tokens, freed_tokens=self._tokens, in_doubt=True)
            self._tokens = None
        self._end(usd_micros, tokens)

    def free(self) -> None:
        """Free the reservation, because the provider is known not to have processed the call."""
        self._require_open()
        self._end()

    def doubt(self) -> None:
        """Count the whole reservation as unconfirmed, because the provider may have processed the call."""
        self._doubt("error")

    def _doubt(self, cause: str, *, answered: bool = False) -> None:
        """End the reservation with its whole amount unconfirmed. ``answered`` means that the call has not failed."""
        self._require_open()
        self._account.count_cause(cause)
        was_answered = answered or cause in ANSWERED
        self._end(self._usd_micros, self._tokens, in_doubt=True, failed=not was_answered)

    def _require_open(self) -> None:
        if not self._open:
            raise RuntimeError("settle a reservation once, inside its with block. run.spend(...) adds further cost")

    def _end(self, usd_micros: int | None = None, tokens: int | None = None, **flags: bool) -> None:
        """Close the reservation, and charge the given cost instead. ``flags`` are ``in_doubt`` and ``failed``."""
        self._open = False
        self._requests.is_open = False
        self._run.activity.close_block(self._block)
        self._charge(
            usd_micros, tokens, freed_usd_micros=self._usd_micros or 0, freed_tokens=self._tokens or 0, **flags
        )

    def _charge(
        self,
        usd_micros: int | None,
        tokens: int | None,
        freed_usd_micros: int = 0,
        freed_tokens: int = 0,
        **flags: bool,
    ) -> None:
        self._account.charge(usd_micros, tokens, freed_usd_micros, freed_tokens, **flags)
        self._call_entry.charge(usd_micros, tokens)

    def _try_open(self, create_log: Callable[[], RequestLog] = RequestLog) -> bool:
        """Open the reservation if the run's allowance covers it. Return False if `_take_more` is needed."""
        was_entered_before = self._open is not None
        if was_entered_before:
            raise RuntimeError("a reservation can only be entered once: call run.reserve(...) in each with statement")
        run = self._run
        run.raise_if_cancelled()
        self._open = not run.activity.is_closing and self._account.take(self._usd_micros, self._tokens)
        self._requests = create_log()
        self._requests.is_open = self._open
        amount = Cost(self._usd_micros or 0, self._tokens or 0)
        self._block = Block(run.find_enclosing_call(), amount, self._requests.billable)
        run.activity.enter(self._block)
        if self._open:
            run.activity.open_block(self._block)
        return self._open

    def _prepare_wait(self, driver: Driver) -> Callable[[], Coroutine[Any, Any, None]]:
        return functools.partial(self._take_more, Wait(self._run), driver)

    async def _take_more(self, wait: Wait, driver: Driver) -> None:
        """Open the reservation with a larger allowance from the cluster. Free it if the run has stopped meanwhile."""
        run = self._run
        await wait.raise_if_too_late(driver)
        wait_s = min(seconds(self._wait, "wait"), wait.time_left())
        enclosing = wait.enclosing_reservations

        is_worth_it = False

        def may_go_on(is_behind_own: bool) -> bool:
            nonlocal is_worth_it
            # Behind other runs, a deferral frees the slot. It costs nothing unless a step has already paid for a call.
            is_worth_it = is_behind_own or run.activity.has_half_paid_call()
            return is_worth_it and wait.may_go_on() and not run.activity.are_reservations_paused()

        # Nested reservations keep their deadline, because those around them may all be waiting for each other.
        extension = may_go_on if isinstance(self._wait, DefaultWait) and not enclosing else None
        with run.calls.waiting("budget", self._call_entry), wait.queued():
            try:
                await self._account.take_more(self._usd_micros, self._tokens, wait_s, extension, enclosing)
            except errors.OverBudget:
                if is_worth_it:
                    await wait.give_up()
                raise
        try:
            run.raise_if_cancelled()
        except errors.RunEnded:
            self._end()
            raise
        if wait.is_too_late():
            self._end()
            await wait.raise_if_too_late(driver)
        self._open = True
        self._requests.is_open = True
        run.activity.open_block(self._block)

    async def __aenter__(self) -> Reservation:
        if not self._try_open():
            with before_request():
                await self._account.connection.io_thread.run_async(self._prepare_wait(IN_LOOP), undo=self._end)
        return self

    def __enter__(self) -> Reservation:
        if asyncio._get_running_loop() is not None:
            raise TypeError("'with' could block this event loop: async with run.reserve(...)")
        if not self._try_open():
            with before_request():
                self._account.connection.io_thread.run(self._prepare_wait(IN_THREAD), undo=self._end)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        """End a reservation that the block has not settled: free it if nothing was billed, else count it in full."""
        if not self._open:
            return
        if error is not None and self._requests.cost_nothing(error):
            self.free()
        else:
            self._doubt(cause_of(error), answered=error is None)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._open:
            self.__exit__(kind, error, trace)


async def open_for_request(reservation: Reservation, driver: Driver) -> None:
    """Open a reservation for a single request. Unlike a plain ``with``, this can also block in an event loop."""
    # An open reservation watches all later HTTP requests of the context that opened it. Give it a copy of the
    # context, so that it does not see the caller's other requests.
    is_within_allowance = reservation._try_open(lambda: copy_context().run(RequestLog))
    if not is_within_allowance:
        io_thread = reservation._account.connection.io_thread
        with before_request():
            await driver.io(io_thread, reservation._prepare_wait(driver), reservation._end)


def note_sending(reservation: Reservation) -> None:
    """Count the request of `open_for_request` as billable, which its reservation does not see by itself."""
    reservation._requests.billable.add(object())


def enlarge(reservation: Reservation, usd_micros: int | None, tokens: int) -> None:
    """Raise an open reservation to these amounts, even beyond the allowance, because they are already being spent."""
    more_micros = (usd_micros or 0) - (reservation._usd_micros or 0)
    more_tokens = tokens - (reservation._tokens or 0)
    reservation._usd_micros = usd_micros
    reservation._tokens = tokens
    account = reservation._account
    account.charge(None, None, freed_usd=-more_micros, freed_tokens=-more_tokens)

    async def raise_allowance() -> None:
        """Ask the cluster to cover the open reservations. If the process dies, only its allowance counts."""
        with suppress(errors.TenureError):
            await account.take_more(None, None, wait=0)

    def start() -> None:
        if not account.connection.closed:
            account.connection.spawn(raise_allowance())

    with suppress(errors.ClientClosed):
        account.connection.io_thread.post(start)


def leave_unconfirmed(reservation: Reservation, cause: str) -> None:
    """Count the whole reservation as unconfirmed. ``cause`` is a code of `CostCause`."""
    reservation._doubt(cause)


def amounts(
    account: Account, usage: object, usd: Dollars | None, tokens: int | None, price: Price | None, model: str | None
) -> tuple[int | None, int | None]:
    """Return millionths of a dollar and model tokens, each None if unknown. Explicit amounts override ``usage``."""
    usd_micros = None
    used_tokens = None
    if usage is not None:
        try:
            if usd is None:
                usd_micros, used_tokens = read_usage(
                    usage, price, model=model, unpriced=functools.partial(warn_if_capped, account)
                )
            else:
                used_tokens = read_tokens(usage)
        except Exception as error:  # noqa: BLE001 - the call is paid for, and failing the run would pay for it again
            warn_unreadable(type(usage).__name__, errors.format_error(error))
    if tokens is not None:
        used_tokens = validate_tokens(tokens)
    if usd is not None:
        return micros(usd), used_tokens
    if usd_micros is None and used_tokens is not None:
        # A bare count of tokens does not tell input from output, so it counts at the highest price.
        if price is not None:
            usd_micros = price.most(used_tokens)
        elif model is not None:
            usd_micros = highest_cost(model, used_tokens)
    return usd_micros, used_tokens


@functools.lru_cache(maxsize=WARNINGS_MAX)
def warn_unreadable(kind: str, problem: str) -> None:
    """Warn once for each kind of usage and problem."""
    log.warning("cannot read the cost of a call from a %s: %s. Only its reservation counts, if any", kind, problem)
