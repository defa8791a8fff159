"""Amounts of money and model tokens, and budget definitions. These structs are written to the log and snapshots."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, unique
from typing import Annotated

import msgspec

from sidecar.core.kernel.levels import Since

AMOUNT_MAX = 10**15
# A sum that would exceed this value is capped at it, so that every amount fits into 64 bits.
SUM_MAX = 2**62
MICROS = 1_000_000


@unique
class Unit(IntEnum):
    USD_MICROS = 1
    TOKENS = 2


class Cost(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An amount of money and model tokens. Arithmetic treats the two separately, and never gives a negative result."""

    usd_micros: int = 0
    tokens: int = 0

    def of(self, unit: Unit) -> int:
        return self.tokens if unit is Unit.TOKENS else self.usd_micros

    def __bool__(self) -> bool:
        return bool(self.usd_micros or self.tokens)

    def __add__(self, other: Cost) -> Cost:
        return Cost(min(SUM_MAX, self.usd_micros + other.usd_micros), min(SUM_MAX, self.tokens + other.tokens))

    def __sub__(self, other: Cost) -> Cost:
        return Cost(max(0, self.usd_micros - other.usd_micros), max(0, self.tokens - other.tokens))

    def __floordiv__(self, parts: int) -> Cost:
        return Cost(self.usd_micros // parts, self.tokens // parts)

    def at_least(self, other: Cost) -> Cost:
        return Cost(max(self.usd_micros, other.usd_micros), max(self.tokens, other.tokens))

    def at_most(self, other: Cost) -> Cost:
        return Cost(min(self.usd_micros, other.usd_micros), min(self.tokens, other.tokens))

    def replacing(self, amounts: Mapping[Unit, int]) -> Cost:
        return Cost(*(amounts.get(unit, self.of(unit)) for unit in Unit))

    def fits(self, available: Cost) -> bool:
        return self.usd_micros <= available.usd_micros and self.tokens <= available.tokens


NOTHING = Cost()


class ShareChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of a run's allowance after its budgets have changed (coverage.py)."""

    version: int = 0
    # The total that the holder may spend, while more stays reserved or a budget is leaving the run. Otherwise None.
    allowed: Cost | None = None
    # True if the allowance was withdrawn, and the holder has sent no request since.
    unconfirmed: bool = False


@unique
class Window(IntEnum):
    HOUR = 1
    DAY = 2
    MONTH = 3


@unique
class WhenSpent(IntEnum):
    """The policy for a job whose budget is exhausted.

    If several of the job's budgets are exhausted, the policy with the lowest number applies.
    """

    SKIP = 1
    WAIT = 2
    ASK = 3


class Cap(msgspec.Struct, frozen=True, array_like=True):
    unit: Unit
    window: Window
    amount: int


class BudgetSpec(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    caps: tuple[Cap, ...]
    zone: str = "UTC"
    parent: str = ""
    all_jobs: bool = False
    when_spent: WhenSpent = WhenSpent.WAIT
    default_estimate: Cost = NOTHING
    owner: str = ""
    runbook_url: str = ""
    # The webhook URL or job that is asked to approve overspending.
    notify: Annotated[str, Since(3)] = ""


def format_change(before: Cost, after: Cost) -> str:
    """Format a correction, for example "$5,000 -> $0.50, 900 tokens". A unit without any amount is left out."""
    units = [unit for unit in Unit if before.of(unit) or after.of(unit)] or [Unit.USD_MICROS]
    amounts = (dict.fromkeys(format_amount(unit, cost.of(unit)) for cost in (before, after)) for unit in units)
    return ", ".join(" -> ".join(each) for each in amounts)


def format_amount(unit: int, amount: int) -> str:
    """Format an amount without rounding, for example "$10", "$0.40", "$0.0012" or "4,000 tokens"."""
    if unit == Unit.TOKENS:
        return f"{amount:,} token{'' if amount == 1 else 's'}"
    whole, micros = divmod(amount, MICROS)
    return f"${whole:,}" + (f".{micros:06}".rstrip("0").ljust(3, "0") if micros else "")
