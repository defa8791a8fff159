"""Prices of known models, from the data that the package genai-prices brings along. Nothing here uses the network.

All amounts are millionths of a dollar. A price per million tokens is therefore also the cost of one token.

In that data, a field that ends in ``_mtok`` is dollars per million tokens, and ``_kcount`` is dollars per 1,000 uses. A
model's *maker* has built it, and its *seller* bills the request.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from typing import Any, NamedTuple

from tenure._base.notices import warn_once
from tenure._models.metering.fees import VARIANT
from tenure._models.metering.formats import MODALITIES, CallUsage

# Anthropic and OpenAI bill cache writes at these multiples of the input price.
CACHE_WRITE_FACTOR = 1.25
LONG_WRITE_FACTOR = 2
# Anthropic bills all tokens of a request that is kept in a region at this multiple.
REGION_FACTORS = {"us": 1.1}
# The price of the image tool if its model is not named or not listed.
IMAGE_MODEL = "gpt-image-2"
SEARCHES = ("web_searches", "storage_searches")
# Converts dollars per 1,000 uses to millionths of a dollar per use.
KCOUNT_TO_MICROS = 1_000
# Bedrock's model IDs start with a region or a vendor and a dot, as in us.anthropic.claude-sonnet-4-5-20250929-v1:0.
BEDROCK_ID = re.compile(r"(^|[/:])[a-z-]+\.[a-z]")
# Frameworks name models as provider/model or provider:model.
PREFIXED = re.compile(r"([\w-]+)[/:](.+)")


class Listing(NamedTuple):
    """A model in the price list, as the types of genai-prices."""

    provider: Any
    model: Any

    def variants(self) -> list[Any]:
        """Return the prices of service tiers. They do not apply if another provider resells the model."""
        is_own = any(self.model is model for model in self.provider.models)
        return list(self.model.price_variants or ()) if is_own else []


def cost_of(call: CallUsage, model: str | None, provider: str | None) -> float | None:
    """Return the cost of a call, or None with a warning. ``model`` and ``provider`` are those of the request."""
    if call.billed is not None:
        return call.billed
    if (listing := find(call.model, model, provider, call.provider)) is not None:
        return listed_cost(call, listing)
    if call.estimated is None and call.reported is None:
        _warn_unpriced(call.model or model)
    return call.estimated


def image_cost(call: CallUsage) -> float | None:
    """Return the cost of the image tool's tokens, or None if there is no price list."""
    listing = find(call.image_model, requested=None, provider=None, hint=None)
    if listing is None:
        listing = find(IMAGE_MODEL, requested=None, provider=None, hint=None)
        if listing is None:
            return None
        text = "the tool image_generation uses %s, whose price is unknown, so the price of %s counts"
        warn_once(text, call.image_model or "its default model", IMAGE_MODEL)
    return listed_cost(call, listing)


def listed_cost(call: CallUsage, listing: Listing) -> float:
    """Return the cost of a call's tokens and searches at the listed prices."""
    prices = _prices_for(call, listing)
    counts = {
        "input_tokens": call.input,
        "output_tokens": call.output,
        "cache_read_tokens": call.cache_read,
        "cache_write_tokens": call.cache_write,
        "cache_write_1h_tokens": call.long_write,
        "output_reasoning_tokens": call.reasoning,
        # If a usage does not say which modality was cached, assume text, which saves the least.
        **{f"cache_{modality}_read_tokens": 0 for modality in MODALITIES},
        **{key: count for key, count in call.units.items() if key not in SEARCHES},
    }
    dearest_input, dearest_output = _dearest(prices, call.input)
    try:
        micros = float(prices.calc_price(counts)["total_price"] * 10**6)
    except ValueError:
        warn_once("the counts in a usage of %s contradict each other, so the highest prices apply", listing.model.id)
        micros = call.input * dearest_input + call.output * dearest_output
    else:
        if prices.cache_write_1h_mtok is None and prices.cache_write_mtok is not None:
            # The list has priced long-lived cache writes as short-lived ones, so add the difference.
            micros += call.long_write * (_long_write(prices, call.input) - _rate(prices.cache_write_mtok, call.input))

    # Tokens that only the usage's total contains may be input or output.
    highest = max(_rate(prices.input_mtok, call.input), _rate(prices.output_mtok, call.input))
    micros += call.unexplained * highest
    micros *= REGION_FACTORS.get(call.region or "", 1)
    return micros + search_fees(call, listing)


def search_fees(call: CallUsage, listing: Listing | None) -> float:
    """Return the cost of a call's searches. An unknown fee counts as 0."""
    micros = 0.0
    for key in SEARCHES:
        count = call.units.get(key)
        if not count:
            continue
        fee = None if listing is None else getattr(listing.model.get_prices(datetime.now(UTC)), f"{key}_kcount")
        # A cost that the provider reports includes the searches, so an unknown fee then needs no warning.
        if fee is None and call.reported is None:
            text = "the fee for searches by model %s is unknown and not counted. Add it with run.spend(usd=...)"
            warn_once(text, listing.model.id if listing else call.model)
        elif call.is_grounded and listing and listing.model.id.startswith(("gemini-1", "gemini-2")):
            count = 1  # before Gemini 3, Google bills each grounded prompt instead of each query
        micros += count * _rate(fee, call.input) * KCOUNT_TO_MICROS
    return micros


def highest_rates(model: str | None, provider: str | None, input_tokens: int) -> tuple[float, float, float] | None:
    """Return the highest price of an input token, of an output token and of the request itself, or None.

    Every service tier is considered, because an account's settings can choose one that the request does not name.
    """
    listing = find(answered=None, requested=model, provider=provider, hint=None)
    if listing is None:
        if model and model.endswith(":free") and VARIANT.fullmatch(model):
            return 0, 0, 0
        _warn_unpriced(model)
        return None
    now = datetime.now(UTC)
    rates = []
    for moment in (now, now + timedelta(hours=1)):  # a discount may end before the response arrives
        for context in (None, *(variant.when for variant in listing.variants())):
            prices = listing.model.get_prices(moment, context)
            input_rate, output_rate = _dearest(prices, input_tokens)
            request_fee = _rate(prices.requests_kcount, input_tokens) * KCOUNT_TO_MICROS
            rates.append((input_rate, output_rate, request_fee))
    inputs, outputs, fees = zip(*rates, strict=True)
    return max(inputs), max(outputs), max(fees)


def _prices_for(call: CallUsage, listing: Listing) -> Any:
    """Return the model's prices for the call's service tier and speed, or the standard ones if none are listed."""
    context = {}
    if call.tier == "batch":
        context["processing"] = call.tier
    elif call.tier is not None:
        context["service_tier"] = call.tier
    if call.speed not in (None, "standard"):
        context["speed"] = str(call.speed)
    variants = listing.variants() if context else []
    # Warn about a tier that is not listed, unless the provider has reported the cost itself.
    for key, value in context.items():
        if call.reported is None and not any(variant.when.get(key) == value for variant in variants):
            text = (
                "the price list has no %s tier for model %s, so its standard price counts. Pass price= to change that"
            )
            warn_once(text, value, listing.model.id)
    return listing.model.get_prices(datetime.now(UTC), context if variants else None)


def _rate(price: Any, input_tokens: int) -> float:
    """Return a listed price as a number, or 0 for None. If it has tiers, the size of the prompt selects one."""
    if not hasattr(price, "tiers"):
        return float(price or 0)
    for tier in reversed(price.tiers):
        if input_tokens > tier.start:
            return float(tier.price)
    return float(price.base)


def _long_write(prices: Any, input_tokens: int) -> float:
    """Return the price of a long-lived cache write for a model that lists only the short-lived one."""
    return max(LONG_WRITE_FACTOR * _rate(prices.input_mtok, input_tokens), _rate(prices.cache_write_mtok, input_tokens))


def _dearest(prices: Any, input_tokens: int) -> tuple[float, float]:
    """Return the highest prices of an input token and of an output token in a prompt of up to this size."""
    inputs = [0.0]
    outputs = [0.0]
    for key, price in vars(prices).items():
        if key.endswith("_mtok"):
            rates = outputs if key.startswith("output") else inputs
            # The real prompt may be shorter, and so fall into the lowest tier.
            rates.append(max(_rate(price, input_tokens=0), _rate(price, input_tokens)))
    if prices.cache_write_1h_mtok is None and prices.cache_write_mtok is not None:
        inputs.append(_long_write(prices, input_tokens))
    return max(inputs), max(outputs)


# ---- looking up a model ------------------------------------------------------------------------------------------


@cache
def library() -> Any:
    """Import genai-prices, which takes about half a second. Return its module for lookups, or None."""
    try:
        from genai_prices import data_snapshot, types
    except ImportError:
        return None
    # Another package may have installed a release that is too old for the extra.
    return data_snapshot if hasattr(types, "PriceVariant") else None


def find(answered: str | None, requested: str | None, provider: str | None, hint: str | None) -> Listing | None:
    """Look up the model that answered, or else the requested one. ``hint`` is the provider that a response names."""
    if not (answered or requested) or library() is None:
        return None
    # The timestamp keys the cache, in case the program has told genai-prices to load newer data.
    return _find(answered, requested, provider, hint, library().get_snapshot().timestamp)


def is_listed(model: str) -> bool:
    """Return whether any provider has a price for a model."""
    sellers = () if library() is None else library().get_snapshot().providers
    seller_ids = [None, *(each.id for each in sellers)]  # With None, the model's name selects the provider.
    return any(find(answered=None, requested=model, provider=each, hint=None) for each in seller_ids)


@lru_cache(maxsize=1024)
def _find(
    answered: str | None, requested: str | None, provider: str | None, hint: str | None, _: datetime
) -> Listing | None:
    """Do the lookup of `find`. The last argument only keys the cache."""
    names = _list_model_names(answered, requested)
    providers = library().get_snapshot().providers
    for seller, name in _candidates(names, _provider(provider) or _provider(hint)):
        model = None if seller is None else seller.find_model(name, all_providers=providers)
        if model is not None:
            prices = model.get_prices(datetime.now(UTC))
            # An entry without token prices is billed by another unit, or only has a free trial.
            return Listing(seller, model) if any(key.endswith("_mtok") for key in vars(prices)) else None
    return None


def _list_model_names(answered: str | None, requested: str | None) -> list[str]:
    """Return the names under which a model may be listed, the most likely first."""
    names = [name.lower() for name in (answered, requested) if name]
    # Put Bedrock's IDs first. Its responses carry Anthropic's name for a model, but it bills by its own ID.
    names.sort(key=lambda name: BEDROCK_ID.search(name) is None)
    # A variant, which has a suffix after a colon, falls back to its base model's price unless it is free.
    for name in list(names):
        if variant := VARIANT.fullmatch(name):
            base_model, options = variant.groups()
            if ":free" not in options:
                names.append(base_model)
    return names


def _candidates(names: list[str], seller: Any) -> Iterator[tuple[Any, str]]:
    """Yield providers and model names to try, the most specific first."""
    prefixed = []  # from names that start with their provider, such as "openai/gpt-4o"
    for name in names:
        if match := PREFIXED.fullmatch(name):
            prefix, rest = match.groups()
            prefixed.append((_provider(prefix), rest))
    bare = [*names, *(rest for _, rest in prefixed), *(name.rpartition("/")[2] for name in names)]

    # First try the provider that the request names. "openai" and "anthropic" prove nothing, because their clients are
    # also used for other providers.
    is_reseller = seller is not None and seller.id not in ("openai", "anthropic")
    if is_reseller:
        yield from ((seller, name) for name in bare)
    yield from prefixed

    # Then guess the provider from the model's name. A reseller other than Bedrock has prices of its own, so the guess
    # would be wrong.
    if is_reseller and seller.id != "aws":
        return
    for name in bare:
        if BEDROCK_ID.match(name):
            yield _provider("aws"), name
    for name in bare:
        for maker in library().get_snapshot().providers:
            if maker.model_match is not None and maker.model_match.is_match(name):
                yield maker, name
        yield _provider("openai"), name  # its embeddings and fine-tuned models match no pattern


def _provider(name: str | None) -> Any:
    """Return the provider with this ID or API URL, or None."""
    if not name:
        return None
    providers = library().get_snapshot().providers
    if "://" in name:
        return next((provider for provider in providers if re.match(provider.api_pattern, name)), None)
    return library().find_provider_by_id(providers, name.removesuffix("_ai"))


def extract(response: object, provider: str | None) -> CallUsage | None:
    """Read a response in a format that only genai-prices knows, such as Cohere's."""
    if not isinstance(response, dict) or not provider or library() is None:
        return None
    seller = _provider(provider)
    if seller is None:
        return None
    for extractor in seller.extractors or ():
        try:
            model, usage = extractor.extract(response)
        except ValueError:
            continue
        call = CallUsage(
            input=int(usage.reported_value("input_tokens")),
            output=int(usage.reported_value("output_tokens")),
            cache_read=int(usage.reported_value("cache_read_tokens")),
            cache_write=int(usage.reported_value("cache_write_tokens")),
            model=model,
        )
        if call.input:
            return call
    return None


def _warn_unpriced(model: str | None) -> None:
    if not model:
        warn_once("a usage names no model, so only its tokens are known. Pass the whole response, model= or price=")
    elif library() is None:
        warn_once(
            "model %s has no price. Pass price=, or install the extra `prices`: pip install -U genai-prices", model
        )
    else:
        warn_once(
            "model %s is not in the price list. Pass price=, map the name with models= of a metered client, "
            "or upgrade the package genai-prices",
            model,
        )
