"""Formats amounts for people: three significant digits below a dollar, and cents from there on.

JSON, exports, diffs and amounts in commands stay exact. So do the sentences that the core stores, which are rounded
only when they are shown.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import TYPE_CHECKING

from sidecar.core.kernel import cost_texts
from sidecar.core.kernel.costs import MICROS, Unit
from sidecar.text.frozen import stored
from sidecar.text.shell import Shell

if TYPE_CHECKING:
    from tenure.v1.budget_pb2 import Budget

# A run starts with its mean cost, but each model call reserves its worst case, which is often far more.
HEADROOM_MIN = {Unit.USD_MICROS: 1_000_000, Unit.TOKENS: 200_000}
_DIGITS = 3
_CENT = MICROS // 100
_EXACT = re.compile(r"\$(\d[\d,]{0,24})\.(\d{3,6})(?!\d)")


def format_amount(unit: int, amount: int) -> str:
    """Format an amount such as "$12.35", "$0.176" or "4,000 tokens". Only zero becomes "$0"."""
    if unit != Unit.TOKENS:
        step = _CENT if amount >= MICROS else 10 ** max(0, len(str(amount)) - _DIGITS)
        amount = (amount + step // 2) // step * step
    return cost_texts.format_amount(unit, amount)


def _round_amounts(sentence: str) -> str:
    """Round the dollars in a sentence that Tenure wrote. Never pass a user's text, such as a handler's error."""
    return _EXACT.sub(_round_match, sentence)


def round_quoted(text: str) -> str:
    """Round only the core's own sentences within a text that a user may have written, such as an error."""
    return re.sub(stored.WITH_AMOUNTS, lambda sentence: _round_amounts(sentence[0]), text)


def _round_match(match: re.Match[str]) -> str:
    return format_amount(Unit.USD_MICROS, int(match[1].replace(",", "") + match[2].ljust(6, "0")))


def is_used_up(budget: Budget) -> bool:
    """Return whether spending alone has reached a cap. Reservations do not count, because they end by themselves."""
    return any(use.spent - use.overrun >= use.cap.amount + use.raised for use in budget.uses)


def raise_command(shell: Shell, budget: Budget) -> str:
    amounts = format_amount_flags(_suggest_raise(budget, Unit.USD_MICROS), _suggest_raise(budget, Unit.TOKENS))
    return shell.command_on("budget raise", budget.tenant, budget.name, f"{amounts} --for 4h --reason '...'")


def _suggest_raise(budget: Budget, unit: Unit) -> int | None:
    """Return a round amount that covers what is lacking, with headroom. The dashboard's dialog has the same rule."""
    uses = [use for use in budget.uses if Unit(use.cap.unit) is unit]
    if not uses:
        return None
    # A new raise replaces the current one.
    lacking = max(max(use.raised + use.shortfall, use.spent - use.overrun - use.cap.amount) for use in uses)
    amount = lacking + max(HEADROOM_MIN[unit], min(use.cap.amount for use in uses) // 2)
    step: int = 10 ** (len(str(amount)) - 1)
    return -(-amount // step) * step


def format_amount_flags(usd_micros: int | None, tokens: int | None) -> str:
    flags = ""
    if usd_micros is not None:
        dollars = Decimal(usd_micros) / 10**6  # A rounded amount could be too little.
        flags += f" --usd {dollars}"
    if tokens is not None:
        flags += f" --tokens {tokens}"
    return flags
