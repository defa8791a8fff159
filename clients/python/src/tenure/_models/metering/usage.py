"""The cost of a model call, read from its usage object without importing the provider's client."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal

from tenure._base import errors
from tenure._base.amounts import AMOUNT_MAX, Cost, Dollars
from tenure._base.notices import warn_once
from tenure._models.metering import prices
from tenure._models.metering.formats import CallUsage, UnreadableUsage, read_calls

__all__ = ["Cost"]  # It is stored under the name of this module (stored_modules.py).

_PLAIN_FIELDS = frozenset(("prompt_tokens", "completion_tokens", "total_tokens"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Price:
    """A price in dollars per million model tokens. It overrides the price list, including its tiers.

    By default a cache read costs as much as ``input``, a cache write 1.25 times as much, and a write that is kept for
    an hour or more twice as much.
    """

    input: float
    output: float
    cache_read: float | None = None
    cache_write: float | None = None
    cache_write_1h: float | None = None
    _highest: float = field(init=False, repr=False)
    _cache: tuple[float, float, float] = field(init=False, repr=False)

    def __post_init__(self) -> None:
        names = ("input", "output", "cache_read", "cache_write", "cache_write_1h")
        for name in names:
            micros(getattr(self, name) or 0, name)  # This only validates the price.
        object.__setattr__(self, "_highest", max(getattr(self, name) or 0 for name in names))
        object.__setattr__(self, "_cache", self._cache_prices())

    def _cache_prices(self) -> tuple[float, float, float]:
        """Return the prices of a cache read, a write and a one-hour write, with defaults for those not given."""
        base = float(self.input)
        read = base if self.cache_read is None else float(self.cache_read)
        write = prices.CACHE_WRITE_FACTOR * base if self.cache_write is None else float(self.cache_write)
        if self.cache_write_1h is None:
            return read, write, max(prices.LONG_WRITE_FACTOR * base, write)
        return read, write, float(self.cache_write_1h)

    def most(self, tokens: int) -> int:
        """Return the cost of this many tokens at the highest stated price, in millionths of a dollar."""
        return math.ceil(tokens * self._highest)


def micros(usd: Dollars, name: str = "usd") -> int:
    """Convert dollars to millionths. Round up, so that tiny calls are not free, but ignore floating-point noise."""
    exact = float(usd) * 1e6 if isinstance(usd, (float, int, Decimal)) else None
    if exact is None or not 0 <= exact <= AMOUNT_MAX:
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
    """Return the most that a request's tokens can cost, in millionths of a dollar, or None if it has no price."""
    if price is not None:
        highest_input_rate = max(float(price.input), *price._cache)  # A cache write can cost more than plain input.
        return _round_up(input_tokens * highest_input_rate + output_tokens * float(price.output))
    rates = prices.highest_rates(model, provider, input_tokens)
    if rates is None:
        return None
    input_rate, output_rate, fee = rates
    return _round_up(input_tokens * input_rate + output_tokens * output_rate + fee)


def highest_cost(model: str | None, tokens: int) -> int | None:
    """Return the most that this many tokens of any kind can cost, or None if the model has no price."""
    rates = prices.highest_rates(model, None, tokens) if model else None
    if rates is None:
        return None
    input_rate, output_rate, fee = rates
    return _round_up(tokens * max(input_rate, output_rate) + fee)


def read_usage(
    usage: object,
    price: Price | None,
    *,
    model: str | None = None,
    provider: str | None = None,
    unpriced: Callable[[list[str]], None] | None = None,
) -> tuple[int | None, int]:
    """Return the cost in millionths of a dollar (None if there is no price) and the model tokens of a usage.

    ``usage`` is a usage object, a response, a stream's final event, or a framework's message or result, or their JSON
    as a dict. ``model`` is the requested model, and ``provider`` an ID in genai-prices or the URL of an API.
    The cost is never less than one that the provider reports. If it reports none, ``unpriced`` receives the names of
    the tools and counters whose fees are missing. Raise `UnsupportedType` if ``usage`` cannot be read.
    """
    # The fast path: a dict with nothing but valid token counts that add up needs no format detection.
    if price is not None and type(usage) is dict and usage.keys() <= _PLAIN_FIELDS:
        prompt = usage.get("prompt_tokens")
        completion = usage.get("completion_tokens", 0)
        if type(prompt) is int and type(completion) is int and prompt >= 0 and completion >= 0:
            tokens = prompt + completion
            if usage.get("total_tokens", tokens) == tokens and tokens <= AMOUNT_MAX:
                return _round_up(float(prompt * price.input + completion * price.output)), tokens

    calls = _read(usage, provider)
    tokens = sum(call.tokens for call in calls)
    usd_micros = 0.0
    for parts in _group_by_response(calls):
        costs = [_cost(call, price, model, provider) for call in parts]
        reported = parts[0].reported  # the provider's own cost for the whole response, if it states one
        if reported is None:
            if unpriced is not None:
                unpriced([name for call in parts for name in call.unpriced])
            if None in costs:
                return None, tokens
        computed = sum(filter(None, costs))
        usd_micros += max(computed, reported or 0)
    return _round_up(usd_micros), tokens


def _group_by_response(calls: list[CallUsage]) -> list[list[CallUsage]]:
    """Group the calls by response. A call with ``is_part``, such as a generated image, joins the previous call's."""
    responses: list[list[CallUsage]] = []
    for call in calls:
        if not call.is_part:
            responses.append([])
        responses[-1].append(call)
    return responses


def read_tokens(usage: object) -> int:
    """Return only the model tokens of a usage, for a caller that already knows the dollars."""
    return sum(call.tokens for call in _read(usage, None))


def _read(usage: object, provider: str | None) -> list[CallUsage]:
    """Return the calls in a usage. A format that Tenure does not know is tried with genai-prices."""
    try:
        return read_calls(usage)
    except Exception as error:  # reading runs the properties of objects from other packages
        call = prices.extract(usage, provider)
        if call is not None:
            return [call]
        problem = error if isinstance(error, UnreadableUsage) else f"cannot be read ({error!r})"
        raise errors.UnsupportedType(
            f"this {type(usage).__name__} {problem}. Pass the whole response or a stream's final message, "
            "or give usd= or tokens= instead. "
            "A stream of OpenAI or vLLM has usage only with stream_options={'include_usage': True}",
            facts={"field": "usage"},
        ) from error


def _cost(call: CallUsage, price: Price | None, model: str | None, provider: str | None) -> float | None:
    """Return one call's cost in millionths of a dollar, by ``price`` or else the price list, or None if unknown.

    Fees that cannot be counted are added to ``call.unpriced``.
    """
    has_unknown_region = call.region is not None and call.region not in prices.REGION_FACTORS
    if has_unknown_region and price is None:
        call.unpriced += (f"inference_geo {call.region}",)
    if call.image_model is not None:
        image_cost = prices.image_cost(call)
        if image_cost is None:
            call.unpriced += ("the tool image_generation",)
            return 0.0
        return image_cost
    if call.advisor is not None:
        # An advisor is a second model that the requested model consults. It usually costs more than `price`.
        listing = prices.find(call.advisor, None, provider, call.provider)
        if listing is not None:
            return prices.listed_cost(call, listing)
        warn_once("the price of an advisor model is unknown, so its tokens count like those of the requested model")
    if price is None:
        return prices.cost_of(call, model, provider)

    # Apply the caller's price. The input count includes the cached tokens, and the writes include the long ones.
    read, write, long_write = price._cache
    uncached_input = call.input - call.cache_read - call.cache_write
    short_writes = call.cache_write - call.long_write
    usd_micros = uncached_input * float(price.input) + call.output * float(price.output)
    usd_micros += call.cache_read * read + short_writes * write + call.long_write * long_write
    usd_micros += call.unexplained * float(price._highest)
    has_searches = call.units and not call.units.keys().isdisjoint(prices.SEARCHES)
    if has_searches:  # `price` covers only tokens, so the search fees come from the price list.
        usd_micros += prices.search_fees(call, prices.find(call.model, model, provider, call.provider))
    return usd_micros


def _round_up(usd_micros: float) -> int:
    """Round up, but not for floating-point noise: 3.0000000000000004 becomes 3."""
    return math.ceil(usd_micros * (1 - 1e-15))
