"""Reads one budget, and changes its caps. See `Client.set_budget`."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

from tenure._base import errors
from tenure._base.amounts import AMOUNT_MAX, Cost
from tenure._base.text import format_value
from tenure._session.connection.connection import Connection
from tenure._session.connection.unary import call_unary
from tenure.v1 import budget_pb2, budget_pb2_grpc

UNITS = {"usd": budget_pb2.BUDGET_UNIT_USD_MICROS, "tokens": budget_pb2.BUDGET_UNIT_TOKENS}
# The syntax of job files.
_CAP = re.compile(r"(\d{1,18}(?:\.\d{1,18})?(?:[eE][+-]?\d\d?)?)([kKMB]?) */ *((?i:hour|day|month))", re.ASCII)
_FACTORS = {"": 1, "k": 10**3, "K": 10**3, "M": 10**6, "B": 10**9}


@dataclass(frozen=True, slots=True)
class BudgetInfo:
    """A budget's current window. Each unit shows its first cap, or 0 in all three amounts if it has none."""

    cap: Cost
    """The most that may be spent, including a temporary raise."""
    spent: Cost
    left: Cost
    """The amount that is neither spent nor reserved by active runs."""
    resets: datetime
    """The end of the first cap's window."""


def budget_info(budget: budget_pb2.Budget) -> BudgetInfo:
    first = {use.cap.unit: use for use in reversed(budget.uses)}
    uses = [first.get(unit, budget_pb2.BudgetUse()) for unit in UNITS.values()]
    return BudgetInfo(
        cap=Cost(*(use.cap.amount + use.raised for use in uses)),
        spent=Cost(*(use.spent for use in uses)),
        left=Cost(*(use.left for use in uses)),
        resets=datetime.fromtimestamp(budget.uses[0].ends_wall_ms / 1000, UTC),
    )


async def find_budget(connection: Connection, name: str, timeout: float) -> budget_pb2.Budget | None:
    """Return the tenant's own budget. The fleet may have another of that name."""
    request = budget_pb2.ListBudgetsRequest(tenant=connection.options.tenant, name=name)
    response = await call_unary(connection, budget_pb2_grpc.BudgetServiceStub, request, timeout)
    return next((each for each in response.budgets if each.tenant), None)


def parse_cap(unit: str, text: object) -> budget_pb2.BudgetCap:
    is_money = unit == "usd"
    if found := _CAP.fullmatch(str(text).strip().removeprefix("$" if is_money else "").replace("_", "")):
        amount = Decimal(found[1]) * _FACTORS[found[2]] * (10**6 if is_money else 1)
        if amount <= AMOUNT_MAX and not amount % 1:
            window = budget_pb2.BudgetWindow.Value(f"BUDGET_WINDOW_{found[3].upper()}")
            return budget_pb2.BudgetCap(unit=UNITS[unit], window=window, amount=int(amount))
    example = "0.40/day" if is_money else "2M/day"
    message = f"{unit} must be an amount per hour, day or month, such as {example!r}, not {format_value(text)}"
    raise errors.InvalidArgument(message, reason="FIELD_INVALID", facts={"field": unit})


def put_cap(spec: budget_pb2.BudgetSpec, cap: budget_pb2.BudgetCap) -> None:
    """Replace the cap with this unit and window, or else the unit's first cap."""
    of_unit = [each for each in spec.caps if each.unit == cap.unit] or [spec.caps.add()]
    next((each for each in of_unit if each.window == cap.window), of_unit[0]).CopyFrom(cap)
