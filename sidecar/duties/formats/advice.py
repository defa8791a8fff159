"""Renders what to do about notifications: commands, and diagnoses (services/translate/diagnoses.py)."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from sidecar.core.extensions.budgets import unconfirmed
from sidecar.core.extensions.notifications.notifications import Notification
from sidecar.duties.formats.decisions import decision_lines
from sidecar.text.certificates import RENEW_COMMAND


def command_lines(rows: Sequence[Notification], escape: Callable[[str], str], code: str = "`") -> list[str]:
    """Return the escaped lines with commands to paste. ``code`` is the format's mark for literal text."""
    lines = decision_lines(rows, escape, code)
    certificates = [row for row in rows if row.is_certificate]
    if certificates and not certificates[-1].is_ending:
        advice = "What to do: Renew the certificates in the CA's directory, then copy the new files to each node:"
        lines.append(f"{escape(advice)} {RENEW_COMMAND}")
    return lines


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
