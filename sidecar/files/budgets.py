"""Reads and writes the ``budgets`` section of a job file.

Each budget has a ``name``, caps such as ``usd: 10/day`` or ``tokens: [2M/hour, 50M/month]``, and the other fields of
``BudgetSpec``. With ``fleet: true``, the budget covers all tenants together.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import TYPE_CHECKING, Any

from sidecar.core.extensions.budgets.specification import Window
from sidecar.core.kernel.costs import AMOUNT_MAX, MICROS, Unit
from sidecar.files.job_fields import Fields, Report, format_enum, suggest_key
from sidecar.files.yaml_nodes import Entry, Mapping, Node, as_list

if TYPE_CHECKING:
    from tenure.v1 import budget_pb2

UNITS = {"usd": Unit.USD_MICROS, "tokens": Unit.TOKENS}
PLAIN_KEYS = ("zone", "parent", "all_jobs", "when_spent", "owner", "runbook_url", "notify")
KEYS = ("name", "tenant", "fleet", *UNITS, "default_estimate", *PLAIN_KEYS)
SHOULD_BE = "a budget is a mapping with a name and a cap, such as usd: 10/day or tokens: 2M/hour"
_AMOUNT = re.compile(r"(\d{1,18}(?:\.\d{1,18})?(?:[eE][+-]?\d{1,2})?)([kKMB]?)", re.ASCII)
_FACTORS = {"": 1, "k": 10**3, "K": 10**3, "M": 10**6, "B": 10**9}


def parse_amount(unit: Unit, text: str) -> int:
    """Parse an amount into millionths of a dollar or into tokens. Raise ValueError if it is invalid."""
    is_money = unit is Unit.USD_MICROS
    found = _AMOUNT.fullmatch(text.strip().removeprefix("$" if is_money else "").replace("_", ""))
    amount = None
    if found:
        digits, letter = found.group(1, 2)
        scale = MICROS if is_money else 1
        amount = Decimal(digits) * _FACTORS[letter] * scale
    # A remainder would be a fraction of a token, or of a millionth of a dollar.
    if amount is None or amount > AMOUNT_MAX or amount % 1:
        allowed = (
            "dollars with up to six decimals, such as 10 or 0.40" if is_money else "tokens, such as 4000, 50k or 2M"
        )
        raise ValueError(f"{text!r} is not an amount; write {allowed}, at most {write_amount(unit, AMOUNT_MAX)}")
    return int(amount)


def write_amount(unit: Unit, amount: int) -> str:
    """Format an amount as ``parse_amount`` reads it. Tokens get the largest suffix that is exact, as in 2M."""
    if unit is Unit.USD_MICROS:
        return f"{Decimal(amount) / MICROS:f}"
    for letter in "BMk":
        if amount and amount % _FACTORS[letter] == 0:
            return f"{amount // _FACTORS[letter]}{letter}"
    return str(amount)


def read(items: list[Node], tenant: str, report: Report) -> list[tuple[budget_pb2.Budget, int]]:
    """Return each budget, with defaults filled in, and its line number. Add errors to ``report``."""
    found = []
    for item in items:
        # A budget needs a name and at least one cap.
        if isinstance(item, Mapping) and "name" in item.entries and UNITS.keys() & item.entries.keys():
            found.append((_read_budget(item, tenant, report), item.line))
        else:
            report.add(item.line, SHOULD_BE)
    return found


def _read_budget(item: Mapping, tenant: str, report: Report) -> budget_pb2.Budget:
    """Read one budget. If it parses without errors, validate it and fill in defaults as the sidecar would."""
    from tenure.v1 import budget_pb2

    from sidecar.services.calls import fields as check
    from sidecar.services.calls.errors import ApiError
    from sidecar.services.translate.budget_specs import budget_message, budget_of

    lines: dict[str, int] = {}  # the line of each field, which ``fields`` fills in
    budget = budget_pb2.Budget(tenant=tenant, source=report.file)
    fields = Fields(report, lines)
    problems_before = len(report.problems)
    for key, entry in item.entries.items():
        try:
            _read_field(budget, key, entry, fields)
        except ValueError as error:
            report.add(entry.line, f"{key}: {error}")
    if "fleet" in item.entries and fields.boolean(item.entries["fleet"], "fleet"):
        budget.tenant = ""
    budget.spec.caps.sort(key=lambda cap: cap.unit)
    if len(report.problems) > problems_before:
        return budget

    try:
        check.job_name(budget.name)
        # The round trip through the core's type validates the spec and adds the defaults.
        budget.spec.CopyFrom(budget_message(budget_of(budget.spec, "spec")))
    except ApiError as error:
        line = lines.get(error.facts["field"].removeprefix("spec."), item.line)
        report.add(line, error.message.removeprefix("spec."))
    return budget


def _read_field(budget: budget_pb2.Budget, key: str, entry: Entry, fields: Fields) -> None:
    """Set one field of the budget. Raise ValueError for errors that ``fields`` does not report itself."""
    if key not in KEYS:
        raise ValueError(f"this is not a key of a budget{suggest_key(key, KEYS, {})}")
    if key in UNITS:
        for node in as_list(entry.value):
            text = fields.text(Entry(node.line, node), key)
            if text is not None:
                _add_cap(budget, UNITS[key], text)
    elif key == "default_estimate":
        _read_default_estimate(budget, entry, fields)
    elif key in PLAIN_KEYS:
        fields.fill(budget.spec, {key: entry}, path="", where="a budget", elsewhere={})
    elif key in ("name", "tenant"):
        fields.fill(budget, {key: entry}, path="", where="a budget", elsewhere={})
    # The remaining key is "fleet". _read_budget applies it last, because it overrides the tenant.


def _add_cap(budget: budget_pb2.Budget, unit: Unit, text: str) -> None:
    """Add a cap that is written as AMOUNT/WINDOW, such as 10/day."""
    amount, _, window = text.partition("/")
    if window.strip().upper() not in Window.__members__:
        raise ValueError(f"{text!r} has no known window; write {amount}/hour, /day or /month")
    cap = {"unit": unit, "window": Window[window.strip().upper()]}
    budget.spec.caps.add(amount=parse_amount(unit, amount), **cap)


def _read_default_estimate(budget: budget_pb2.Budget, entry: Entry, fields: Fields) -> None:
    if not isinstance(entry.value, Mapping) or not entry.value.entries.keys() <= UNITS.keys():
        raise ValueError("it must be a mapping, such as {usd: 0.40, tokens: 5k}")
    for word, each in entry.value.entries.items():
        unit = UNITS[word]
        estimate = parse_amount(unit, fields.text(each, word) or "0")  # ``fields`` reports a value that is not text
        field_name = unit.name.lower()  # "usd_micros" or "tokens"
        setattr(budget.spec.default_estimate, field_name, estimate)


def fields_of(budget: budget_pb2.Budget) -> dict[str, Any]:
    """Return the budget's fields in the form that a job file uses."""
    spec = budget.spec
    fields: dict[str, Any] = {"name": budget.name}
    fields |= {"tenant": budget.tenant} if budget.tenant else {"fleet": True}
    for word, unit in UNITS.items():
        caps = [cap for cap in spec.caps if Unit(cap.unit) is unit]
        texts = [f"{write_amount(unit, cap.amount)}/{Window(cap.window).name.lower()}" for cap in caps]
        if texts:
            fields[word] = texts if len(texts) > 1 else texts[0]
        estimate = getattr(spec.default_estimate, unit.name.lower())
        if estimate:
            fields.setdefault("default_estimate", {})[word] = write_amount(unit, estimate)
    for field, value in spec.ListFields():
        if field.name in PLAIN_KEYS:
            fields[field.name] = format_enum(field.enum_type, value) if field.enum_type else value
    return fields
