"""Amounts of money and of model tokens."""

from decimal import Decimal
from typing import NamedTuple

# The largest number of model tokens, or of millionths of a dollar, that a report may state.
AMOUNT_MAX = 10**15
Dollars = float | Decimal


class Cost(NamedTuple):
    """A cost in millionths of a dollar and in model tokens."""

    usd_micros: int = 0
    tokens: int = 0

    @property
    def usd(self) -> float:
        return self.usd_micros / 1e6


NOTHING = Cost()
