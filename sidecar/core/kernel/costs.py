"""Amounts of money and model tokens, and what a run may spend. These structs are written to the log and snapshots."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, unique
from typing import Annotated

import msgspec

from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key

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


class Allowance(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The amount that a run may spend from its budgets. The amounts are totals, and ``granted`` includes ``spent``."""

    budgets: tuple[Key, ...] = ()
    granted: Cost = NOTHING
    spent: Cost = NOTHING
    # The part of ``spent`` that may not have been billed.
    in_doubt: Annotated[Cost, Since(Feature.COST_LEDGER)] = NOTHING
    # The most that the job's own cap lets the run spend, and whether it denied the last extension (run_caps.py).
    cap: Annotated[Cost, Since(Feature.RUN_CAPS)] = UNCAPPED
    cap_reached: Annotated[bool, Since(Feature.RUN_CAPS)] = False
    causes: Annotated[Causes, Since(Feature.COST_CAUSES)] = ()  # of ``in_doubt``
    # With ``cap_reached``, whether the cap would have sufficed without the occurrence's unconfirmed cost.
    capped_by_unconfirmed: Annotated[bool, Since(Feature.CAP_CAUSES)] = False

    @property
    def held(self) -> Cost:
        """The unspent part of the allowance, which stays reserved in the budgets."""
        return self.granted - self.spent


NO_ALLOWANCE = Allowance()


class AllowanceChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of a run's allowance after its budgets have changed (coverage.py)."""

    version: int = 0
    # The total that the holder may spend, while more stays reserved or a budget is leaving the run. Otherwise None.
    allowed: Cost | None = None
    # True if the allowance was withdrawn, and the holder has sent no request since.
    unconfirmed: bool = False


def format_change(before: Cost, after: Cost) -> str:
    """Format a correction, for example "$5,000 -> $0.50, 900 tokens". A unit without any amount is left out."""
    units = [unit for unit in Unit if (before + after).of(unit)]
    if not units:
        units = [Unit.USD_MICROS]
    changes = []
    for unit in units:
        old = format_amount(unit, before.of(unit))
        new = format_amount(unit, after.of(unit))
        changes.append(old if old == new else f"{old} -> {new}")
    return ", ".join(changes)


def format_amount(unit: int, amount: int) -> str:
    """Format an amount without rounding, for example "$10", "$0.40", "$0.0012" or "4,000 tokens"."""
    if unit == Unit.TOKENS:
        return f"{amount:,} token{'' if amount == 1 else 's'}"
    whole, micros = divmod(amount, MICROS)
    if not micros:
        return f"${whole:,}"
    decimals = f"{micros:06}".rstrip("0").ljust(2, "0")
    return f"${whole:,}.{decimals}"


def costs_problem(*costs: Cost | None, causes: Causes = ()) -> str | None:
    """Return why a command's amounts or causes are out of bounds, or None."""
    has_valid_causes = all(len(code) <= CAUSE_BYTES_MAX and 0 < count <= SUM_MAX for code, count in causes)
    if len(causes) > CAUSES_MAX or not has_valid_causes:
        return f"causes must be at most {CAUSES_MAX} short codes, each with a positive count"
    for cost in costs:
        if cost is None:
            continue
        if not (0 <= cost.usd_micros <= AMOUNT_MAX and 0 <= cost.tokens <= AMOUNT_MAX):
            return f"amounts must be 0 to {AMOUNT_MAX}"
    return None
