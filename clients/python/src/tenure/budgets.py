"""Reservations and costs of model calls: `Run.reserve` and `Run.spend`.

* A reservation ends in one of three ways: it is settled with the real cost, it is freed, or it stays in doubt.
* A reservation in doubt counts in full, because the model may have done the work.
"""

from __future__ import annotations

import asyncio
import logging
from types import TracebackType
from typing import Protocol

from tenure import errors
from tenure._compat import forward_old_names
from tenure._metering.account import Account
from tenure._retry_after import was_rejected
from tenure.durations import Seconds, seconds
from tenure.usage import Dollars, Price, micros, read_usage, validate_tokens

__all__ = ["Account", "Reservation"]

log = logging.getLogger("tenure")


class ReservingRun(Protocol):
    """The part of a run that a reservation uses."""

    _account: Account

    def remaining(self) -> float: ...
    def raise_if_cancelled(self) -> None: ...


class Reservation:
    """A reservation of the maximum cost of one call. `Run.reserve` creates it, for ``async with`` or ``with``."""

    __slots__ = ("_account", "_open", "_price", "_run", "_tokens", "_usd", "_wait")

    def __init__(
        self, run: ReservingRun, usd: Dollars | None, tokens: int | None, price: Price | None, wait: Seconds
    ) -> None:
        if usd is None and tokens is None:
            raise errors.InvalidArgument("pass the maximum cost of the call: run.reserve(usd=..., tokens=...)")
        self._run, self._account = run, run._account
        self._price, self._wait = price, wait
        self._usd, self._tokens = amounts(None, usd, tokens, price)
        self._open: bool | None = None  # None until the block is entered

    def settle(self, usage: object = None, *, usd: Dollars | None = None, tokens: int | None = None) -> None:
        """Record the real cost of the call, and free the rest of the reservation. Call this once, inside the block.

        ``usage`` is a usage object of OpenAI, Anthropic or vLLM, or the response that contains one. Both can also be
        passed as a dict. ``usd`` and ``tokens`` override the amounts in ``usage``. If dollars or tokens remain unknown,
        the reserved amount counts as spent.
        """
        self._require_open()
        usd, tokens = amounts(usage, usd, tokens, self._price)
        most_usd, most_tokens, self._open = self._usd, self._tokens, False
        usd, tokens = most_usd if usd is None else usd, most_tokens if tokens is None else tokens
        self._account.charge(usd, tokens, most_usd or 0, most_tokens or 0)

    def free(self) -> None:
        """Free the reservation, because the provider is known not to have processed the call."""
        self._require_open()
        self._end()

    def doubt(self) -> None:
        """Count the whole reservation as in doubt, because the provider may have processed the call."""
        self._require_open()
        self._end(self._usd, self._tokens, in_doubt=True)

    def _require_open(self) -> None:
        if not self._open:
            raise RuntimeError("settle a reservation once, inside its with block. run.spend(...) adds further cost")

    def _end(self, usd: int | None = None, tokens: int | None = None, *, in_doubt: bool = False) -> None:
        self._open = False
        self._account.charge(usd, tokens, self._usd or 0, self._tokens or 0, in_doubt=in_doubt)

    def _fits(self) -> bool:
        if self._open is not None:
            raise RuntimeError("a reservation can only be entered once: call run.reserve(...) in each with statement")
        self._run.raise_if_cancelled()
        self._open = self._account.take(self._usd, self._tokens)
        return self._open

    async def _take_more(self) -> None:
        # The wait must end before the run times out, because a timeout would use up an attempt.
        wait = min(seconds(self._wait, "wait"), self._run.remaining() / 2)
        await self._account.take_more(self._usd, self._tokens, wait)
        self._open = True
        try:
            self._run.raise_if_cancelled()
        except errors.RunEnded:
            self._end()
            raise

    async def __aenter__(self) -> Reservation:
        if not self._fits():
            await self._account.connection.io_thread.run_async(self._take_more, self._end)
        return self

    def __enter__(self) -> Reservation:
        if asyncio._get_running_loop() is not None:
            raise TypeError("'with' could block this event loop: async with run.reserve(...)")
        if not self._fits():
            self._account.connection.io_thread.run(self._take_more, self._end)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        if not self._open:
            return
        if error is not None and was_rejected(error):
            self.free()
        else:
            self.doubt()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._open:
            self.__exit__(kind, error, trace)


def amounts(
    usage: object, usd: Dollars | None, tokens: int | None, price: Price | None
) -> tuple[int | None, int | None]:
    """Return millionths of a dollar and model tokens, each None if unknown. Explicit amounts override ``usage``."""
    money, used = (None, None) if usage is None else read_usage(usage, price)
    if tokens is not None:
        used = validate_tokens(tokens)
    if usd is not None:
        money = micros(usd)
    elif money is None and price is not None and used is not None:
        money = price.most(used)
    return money, used


forward_old_names(__name__)
