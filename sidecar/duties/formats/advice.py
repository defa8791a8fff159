"""Renders what to do about notifications: commands, and diagnoses (services/diagnoses/notifications.py)."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from sidecar.core.extensions.budgets import unconfirmed
from sidecar.core.extensions.notifications.notifications import HELD, NO_LEADER, Notification
from sidecar.core.jobs.reasons import ADVICE
from sidecar.duties.formats.decisions import decision_lines
from sidecar.duties.formats.escaping import is_plain, label_command
from sidecar.scheduling import zones
from sidecar.text import keys, stopped_groups
from sidecar.text.certificates import RENEW_COMMAND
from sidecar.text.elections import START_OR_RETIRE, list_troubled_command, retire_command
from sidecar.text.shell import Shell

# A message about more jobs than this lists their names, and not a line for each.
DETAILED_MAX = 3


def command_lines(rows: Sequence[Notification], escape: Callable[[str], str], code: str = "`") -> list[str]:
    """Return the escaped lines with commands to paste. ``code`` is the format's mark for literal text."""
    return [*decision_lines(rows, escape, code), *remedy_lines(rows, escape, code)]


def remedy_lines(rows: Sequence[Notification], escape: Callable[[str], str], code: str) -> list[str]:
    """Return the escaped lines with a command that shows or ends a problem. They must never be shortened."""
    return [label_command(label, command, escape, code) for label, command in _remedies(rows)]


def _remedies(rows: Sequence[Notification]) -> Iterator[tuple[str, str]]:
    latest = list({row.subject: row for row in rows}.values())
    if any(row.is_certificate and not row.is_ending for row in latest):
        yield (
            "What to do: Renew the certificates in the CA's directory, then copy the new files to each node: ",
            RENEW_COMMAND,
        )
    if any(row.node and not row.is_ending for row in latest):
        yield "What to do: Repair or replace the voter, and stop no other until then. Details: ", "tenure status"
    for row in latest:
        if row.is_about_keys and not row.is_ending:
            yield f"What to do: {keys.ADVICE} To list them: ", keys.list_command(Shell(), row.tenant)
    yield from _restart_groups(rows)
    if command := _settle_command(latest):
        yield ADVICE, command
    if len(latest) > DETAILED_MAX:
        if any(row.error for row in rows):
            yield "Details: ", "tenure status"
        return

    for row in latest:
        if row.is_about_family and not row.is_ending:
            prefix = row.election.removesuffix("*")
            command = list_troubled_command(row.tenant, prefix if is_plain(prefix) else "PREFIX")
            yield "Others of the family may be affected too. To list them: ", command
        elif row.what == NO_LEADER:
            name = row.election if is_plain(row.election) else "NAME"
            yield f"What to do: {START_OR_RETIRE}: ", retire_command(row.tenant, name)
    # On a busy job, a recovery follows at once, although the failed occurrence stays failed.
    diagnoses = zip(rows, _read(rows, "diagnosis"), strict=True)
    for row in {row.subject: row for row, found in diagnoses if found or row.error}.values():
        if row.job:
            yield "Details: ", _explain_command(row)
        elif not row.is_about_family:
            name = row.election if is_plain(row.election) else "NAME"
            yield "Details: ", Shell("default").command_on("lease get", row.tenant, name)


def _restart_groups(rows: Sequence[Notification]) -> Iterator[tuple[str, str]]:
    """Yield one remedy for all stopped groups, if there are any."""
    counted = zip(rows, _read(rows, "stopped_groups"), _read(rows, "waiting_behind_holds"), strict=True)
    by_job = {(row.tenant, row.job): (groups, waiting) for row, groups, waiting in counted if groups}
    if not by_job:
        return
    label = f"In all: {stopped_groups.describe(*map(sum, zip(*by_job.values(), strict=True)))}."
    (tenant, job), *others = by_job
    if others or not is_plain(job):
        yield f"{label} To continue them, see: ", "tenure job held --all-tenants"
    else:
        yield f"{label} {stopped_groups.ADVICE} ", stopped_groups.retry_command(Shell(), Shell().name(tenant, job))


def _explain_command(row: Notification) -> str:
    job = shlex.quote(f"{row.tenant}/{row.job if is_plain(row.job) else 'JOB'}")
    end_of_options = "-- " if row.tenant.startswith("-") else ""
    due = zones.iso(row.due_ms, "UTC").replace("+00:00", "Z")
    is_about_job = row.what == HELD and not any(_read([row], "diagnosis"))  # Its time is only that of the report.
    return f"tenure explain {end_of_options}{job}" + ("" if is_about_job else f" {due}")


def describe_advice(rows: Iterable[Notification]) -> str:
    """Return the advice and the actions, or "" unless they are the same for all rows."""
    first, *others = _read(rows, "diagnosis")
    if not first or not first["advice"]:
        return ""
    if any(each != first for each in others):
        return ""
    actions = f" Actions: {' / '.join(first['actions'])}." if first["actions"] else ""
    return f"What to do: {first['advice']}{actions}"


def is_call_held(row: Notification) -> bool:
    """Return whether a notification is about a hold of one call. The core stores that like an effect in doubt."""
    (diagnosis,) = _read([row], "diagnosis")
    return bool(diagnosis) and diagnosis.get("cause") in ("identical_call", "unrestored_state", "other_inputs")


def _settle_command(rows: Iterable[Notification]) -> str:
    """Return the command that settles the rows' unconfirmed costs, or "" if there are none."""
    found = list(filter(None, _read(rows, "unconfirmed")))
    if not found:
        return ""
    tenants = {each["tenant"] for each in found}
    causes = unconfirmed.combine(cause for each in found for cause in each["causes"].items())
    sole_tenant = next(iter(tenants)) if len(tenants) == 1 else ""
    return unconfirmed.settle_command(sole_tenant, causes)


def _read(rows: Iterable[Notification], fact: str) -> list[Any]:
    """Return each notification's value of ``fact``, with None where it has none."""
    return [json.loads(row.facts or b"{}").get(fact) for row in rows]
