"""Renders the diagnoses in the facts of notifications (services/translate/diagnoses.py)."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

from sidecar.core.extensions.budgets import unconfirmed
from sidecar.core.extensions.notifications.notifications import Notification


def describe_advice(rows: Iterable[Notification]) -> str:
    """Return the advice and the actions, or "" unless they are the same for all rows."""
    first, *others = _read(rows, "diagnosis")
    if not first or not first["advice"]:
        return ""
    if any(each != first for each in others):
        return ""
    actions = f" Actions: {' / '.join(first['actions'])}." if first["actions"] else ""
    return f"What to do: {first['advice']}{actions}"


def advise_settling(rows: Iterable[Notification]) -> str:
    """Return advice on settling the rows' unconfirmed costs, or "" if there are none. Put it last in its line."""
    found = list(filter(None, _read(rows, "unconfirmed")))
    if not found:
        return ""
    tenants = {each["tenant"] for each in found}
    causes = unconfirmed.combine(cause for each in found for cause in each["causes"].items())
    sole_tenant = next(iter(tenants)) if len(tenants) == 1 else ""
    return f" {unconfirmed.advise(sole_tenant, causes)}"


def _read(rows: Iterable[Notification], fact: str) -> list[Any]:
    """Return each notification's value of ``fact``, with None where it has none."""
    return [json.loads(row.facts or b"{}").get(fact) for row in rows]
