"""Amounts of money and model tokens, and what a run may spend. These structs are written to the log and snapshots."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, unique

import msgspec

AMOUNT_MAX = 10**15
# A sum that would exceed this value is capped at it, so that every amount fits into 64 bits.
SUM_MAX = 2**62
MICROS = 1_000_000
CAUSES_MAX = 8
CAUSE_BYTES_MAX = 16

# Why a cost is unconfirmed: codes, each with its number of calls or runs (extensions/budgets/unconfirmed.py).
Causes = tuple[tuple[str, int], ...]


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

    def filled_from(self, other: Cost) -> Cost:
        """Return this cost, with the amount of ``other`` in each unit that is 0."""
        return Cost(self.usd_micros or other.usd_micros, self.tokens or other.tokens)

    def replacing(self, amounts: Mapping[Unit, int]) -> Cost:
        """Return this cost with new amounts in the given units."""
        return Cost(*(amounts.get(unit, self.of(unit)) for unit in Unit))

    def fits(self, available: Cost) -> bool:
        return self.usd_micros <= available.usd_micros and self.tokens <= available.tokens


NOTHING = Cost()

UNCAPPED = Cost(SUM_MAX, SUM_MAX)
