"""The cost of a model call, read from its usage object without importing the provider's client."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, NamedTuple

from tenure import errors
from tenure._compat import forward_old_names

__all__ = [
    "AMOUNT_MAX",
    "NOTHING",
    "Cost",
    "Dollars",
    "Price",
    "highest_cost",
    "max_cost",
    "micros",
    "read_usage",
    "validate_tokens",
]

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


@dataclass(frozen=True, slots=True, kw_only=True)
class Price:
    """A price in dollars per million model tokens. The prices of cached tokens default to the ``input`` price."""

    input: float
    output: float
    cache_read: float | None = None
    cache_write: float | None = None
    _highest: float = field(init=False, repr=False)

    def __post_init__(self) -> None:
        for name in ("input", "output", "cache_read", "cache_write"):
            micros(getattr(self, name) or 0, name)
        object.__setattr__(self, "_highest", max(self.input, self.output, self.cache_read or 0, self.cache_write or 0))

    def most(self, tokens: int) -> int:
        """Return the highest possible cost of this many tokens, in millionths of a dollar."""
        return math.ceil(tokens * self._highest)


def micros(usd: Dollars, name: str = "usd") -> int:
    """Convert dollars to millionths. Round up, so that tiny calls are not free, but ignore floating-point noise."""
    if not isinstance(usd, (float, int, Decimal)) or not 0 <= (exact := float(usd) * 1e6) <= AMOUNT_MAX:
        message = f"{name} must be a number of dollars from 0 to a billion, such as 0.05, not {usd!r}"
        raise errors.InvalidArgument(message, facts={"field": name})
    return math.ceil(exact * (1 - 1e-15))


def validate_tokens(tokens: object) -> int:
    if not isinstance(tokens, int) or not 0 <= tokens <= AMOUNT_MAX:
        message = f"tokens must be a whole number from 0 to 10^15, not {tokens!r}"
        raise errors.InvalidArgument(message, facts={"field": "tokens"})
    return tokens


def max_cost(
    model: str | None, input_tokens: int, output_tokens: int, price: Price | None = None, *, provider: str | None = None
) -> int | None:
    """Return the most that a request can cost, in millionths of a dollar, or None if it has no price."""
    if price is None:
        return None
    dearest = max(price.input, price.cache_read or 0, price.cache_write or 0)
    return math.ceil(input_tokens * dearest + output_tokens * price.output)


def highest_cost(model: str | None, tokens: int) -> int | None:
    """Return the most that this many tokens of any kind can cost, or None if the model has no price."""
    return max_cost(model, tokens, 0)


def read_usage(
    usage: object, price: Price | None, *, model: str | None = None, provider: str | None = None
) -> tuple[int | None, int]:
    """Read a usage object or a response. Return millionths of a dollar (None without a price) and model tokens."""
    get: Callable[[str], Any] = usage.get if type(usage) is dict else _fields(usage)
    if (given := get("prompt_tokens")) is not None:  # OpenAI's chat and embeddings, vLLM
        made, details = get("completion_tokens"), get("prompt_tokens_details")
    elif (given := get("input_tokens")) is not None:  # OpenAI's responses, Anthropic
        made, details = get("output_tokens"), get("input_tokens_details")
    elif (inner := get("usage")) is not None:
        return read_usage(inner, price)
    else:
        raise errors.UnsupportedType(
            f"this {type(usage).__name__} has no prompt_tokens, input_tokens or usage. Give usd= or tokens= instead. "
            "A stream of OpenAI or vLLM has usage only with stream_options={'include_usage': True}",
            facts={"field": "usage"},
        )
    given, made = validate_tokens(given), validate_tokens(made or 0)
    if details is not None:  # OpenAI includes cached tokens in the input count. Anthropic counts them separately.
        cached, written = min(validate_tokens(_fields(details)("cached_tokens") or 0), given), 0
        given -= cached
    else:
        cached, written = get("cache_read_input_tokens"), get("cache_creation_input_tokens")
        cached, written = validate_tokens(cached) if cached else 0, validate_tokens(written) if written else 0
    tokens = given + made + cached + written
    if price is None:
        return None, tokens
    money = given * price.input + made * price.output
    if cached or written:
        money += cached * (price.input if price.cache_read is None else price.cache_read)
        money += written * (price.input if price.cache_write is None else price.cache_write)
    return math.ceil(money * (1 - 1e-15)), tokens


def _fields(value: object) -> Callable[[str], Any]:
    return value.get if isinstance(value, (dict, Mapping)) else lambda name: getattr(value, name, None)


forward_old_names(__name__)
