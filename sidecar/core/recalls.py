"""Names the groups of finished work (jobs/sealing.py) that each command may change, and the effects with job scope.

A node fetches them before it applies the command, and the apply recalls them before the command's handler runs. Both
ask ``list_groups``, so they cannot disagree. A rule that finds an occurrence in another way needs it to stay in memory.
"""

from __future__ import annotations

from collections.abc import Iterable

from sidecar.core import commands as c
from sidecar.core.coordination.ledger import Ledger
from sidecar.core.coordination.record_rows import ProgressKey
from sidecar.core.coordination.records import Records
from sidecar.core.coordination.sealed_records import decode_record, row_key
from sidecar.core.jobs import bundles
from sidecar.core.jobs.bundles import GetRow
from sidecar.core.jobs.occurrence_rows import progress_key
from sidecar.core.jobs.occurrence_table import OCCURRENCES
from sidecar.core.jobs.retries import Retries
from sidecar.core.jobs.runs.sealed_scopes import SealedScopes, list_names
from sidecar.core.jobs.sealing import Sealing
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.results import Rejected

_OF_RECORD = (c.BeginRecord, c.CompleteRecord, c.FailRecord, c.ResolveRecord)
_OF_OCCURRENCE = (c.RetryOccurrence, c.ResolveOccurrence, c.CancelOccurrence)
# ``ShortenHistory`` recalls its groups itself, one at a time.
RECALLING = frozenset((*_OF_RECORD, *_OF_OCCURRENCE, c.SettleDue, c.BackfillJob, c.SettleRun, c.FailRun))
READING = RECALLING | {c.ShortenHistory}


def list_groups(context: Context, command: c.Command, get: GetRow) -> Iterable[ProgressKey]:
    if isinstance(command, _OF_RECORD):
        record = context.part(Records).table.get((command.tenant, command.key))
        if record is None and (key := row_key(command.tenant, command.key)) and (row := get(key)):
            record = decode_record(row)
        return [record.group] if record is not None and record.group else []
    if isinstance(command, _OF_OCCURRENCE):
        return bundles.groups_at(command.tenant, command.job, command.due_ms, command.sequence)
    match command:
        case c.SettleDue():
            return [(each.tenant, each.name, at_ms, 0) for each in command.settlements for at_ms in each.list_times()]
        case c.BackfillJob():
            return [(command.tenant, command.name, due_ms, 0) for due_ms in command.due_ms]
        case c.SettleRun():
            row = get(bundles.run_key(command.tenant, command.run))
            return [progress_key(bundles.read_brief(row.body))] if row else []
        case c.ShortenHistory():
            return map(progress_key, command.occurrences)
    return []


def list_scopes(context: Context, command: c.Command) -> Iterable[tuple[str, bytes]]:
    if isinstance(command, c.BeginRecord | c.FailRun) and context.part(SealedScopes).first_row:
        keys = [command.key] if isinstance(command, c.BeginRecord) else [each.effect for each in command.actions]
        yield from ((command.tenant, name) for key in keys for name in list_names(command.tenant, key))


def recall(context: Context, command: c.Command) -> Rejected | None:
    """Bring back what a command may change. Return a rejection instead if it is a retry that does not fit."""
    sealing = context.part(Sealing)
    is_retry = isinstance(command, c.RetryOccurrence) and not command.wake
    for group in list_groups(context, command, context.part(Ledger).get):
        if is_retry and sealing.find_chunks(group) and (refusal := context.part(Retries).check_memory(group[0])):
            return refusal
        sealing.recall(group)
    for tenant, name in list_scopes(context, command):
        context.part(SealedScopes).recall(tenant, name)
    return None


def read_groups(context: Context, command: c.Command, get: GetRow) -> None:
    """Call ``get`` for each row that a recall for the command reads, as far as the rows at hand name them."""
    sealing = context.part(Sealing)
    scopes = context.part(SealedScopes)
    for tenant, name in list_scopes(context, command):
        scopes.read(tenant, name, get)
    for group in list_groups(context, command, get):
        if not sealing.is_in_memory(group) and (chunks := bundles.find_chunks(group, get)):
            bundle = bundles.join(chunks)
            records = (row_key(group[0], key) for key in bundle.list_records())
            indexed = (key for row in bundle.rows(OCCURRENCES) for key in bundles.list_index_keys(row))
            for key in (*filter(None, records), *indexed):
                get(key)
            for scoped in bundle.scoped:
                scopes.read(group[0], scopes.name_of(group, scoped), get)
