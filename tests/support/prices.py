"""A fixed price list, so that no test depends on a model's current price.

prices.json has the models of each provider, in the format of genai-prices, whose figures it started from. The
TypeScript tests read it too. The providers and all calculations remain the library's.
"""

import json
from dataclasses import replace
from decimal import Decimal
from functools import cache
from pathlib import Path


@cache
def use_fixed_prices():
    """Replace the listed models for the rest of this process."""
    from genai_prices import data_snapshot, types

    def read_price(price):
        if isinstance(price, dict):
            tiers = [types.Tier(tier["start"], Decimal(tier["price"])) for tier in price["tiers"]]
            return types.TieredPrices(Decimal(price["base"]), tiers)
        return Decimal(price)

    def read_prices(entry):
        return types.ModelPrice(**{unit: read_price(price) for unit, price in entry["prices"].items()})

    def read_model(model):
        variants = [types.PriceVariant(each["when"], read_prices(each)) for each in model.get("price_variants", ())]
        match = types.ClauseRegex(**model["match"])
        return types.ModelInfo(model["id"], match, prices=read_prices(model), price_variants=variants)

    listed = json.loads(Path(__file__).with_suffix(".json").read_text(), parse_float=Decimal)
    providers = data_snapshot.get_snapshot().providers
    fixed = [replace(each, models=[read_model(model) for model in listed.get(each.id, ())]) for each in providers]
    data_snapshot.set_custom_snapshot(data_snapshot.DataSnapshot(fixed, from_auto_update=False))
