"""Describes costs in audit rows and rejections."""

from __future__ import annotations

from sidecar.core.kernel.costs import (
    AMOUNT_MAX,
    CAUSE_BYTES_MAX,
    CAUSES_MAX,
    MICROS,
    SUM_MAX,
    Causes,
    Cost,
    Unit,
)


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
