"""Selects the recent changes that may explain a problem."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from itertools import groupby, islice

from tenure.v1 import audit_pb2

from sidecar.core.extensions.access.audit import AuditEntry
from sidecar.services.audit import change_message
from sidecar.text.link_tokens import is_link_name

CHANGES_MAX = 12
MERGED_MAX = 100
# More than one tenant's audit log can hold of triggers.
SCAN_MAX = 12_000
HOUSEKEEPING = ("SaveBackup", "TakeSnapshot", "TestHooks")
_TRIGGERS = ("TriggerJob", "TriggerJobOnce")


def list_changes(entries: Iterable[AuditEntry], tenants: Container[str]) -> Iterator[audit_pb2.Change]:
    """Yield the newest changes. A bulk action, such as a retry of many jobs, is merged into one change."""
    visible = (row for row in entries if row.tenant in tenants and not row.refusal)
    rows = (row for row in islice(visible, SCAN_MAX) if not _is_routine(row))
    # Consecutive entries that differ only in their objects belong to one bulk action.
    series = groupby(rows, lambda row: (row.tenant, row.call, row.identity, row.note, row.reason, row.detail))
    for _, same in islice(series, CHANGES_MAX):
        newest, *older = islice(same, MERGED_MAX)
        change = change_message(newest)
        objects = dict.fromkeys(name for row in (newest, *older) for name in row.objects)
        # Limit what merging adds, but never drop the newest entry's own objects.
        change.objects[:] = islice(objects, max(MERGED_MAX, len(newest.objects)))
        yield change


def _is_routine(row: AuditEntry) -> bool:
    """Return whether the row cannot explain a problem. The audit log still lists it."""
    if row.call == "CreateToken":
        return all(map(is_link_name, row.objects))
    if row.call in _TRIGGERS:
        return not row.detail  # A trigger that overrode a pause has a detail.
    return row.call in HOUSEKEEPING
