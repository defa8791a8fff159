"""Formats amounts for people: three significant digits below a dollar, and cents from there on.

JSON, exports, diffs and amounts in commands stay exact. So do the sentences that the core stores, which are rounded
only when they are shown.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from sidecar.core.kernel import costs
from sidecar.core.kernel.costs import MICROS, Unit
from sidecar.text.frozen import stored

if TYPE_CHECKING:
    from tenure.v1.budget_pb2 import Budget

_DIGITS = 3
_CENT = MICROS // 100
_EXACT = re.compile(r"\$(\d[\d,]{0,24})\.(\d{3,6})(?!\d)")


def format_amount(unit: int, amount: int) -> str:
    """Format an amount such as "$12.35", "$0.176" or "4,000 tokens". Only zero becomes "$0"."""
    if unit != Unit.TOKENS:
        step = _CENT if amount >= MICROS else 10 ** max(0, len(str(amount)) - _DIGITS)
        amount = (amount + step // 2) // step * step
    return costs.format_amount(unit, amount)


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
