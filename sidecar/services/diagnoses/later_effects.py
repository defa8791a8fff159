"""Finds the work that an occurrence could repeat if it continued, because later occurrences of its job have done it.

Rules
  * The occurrence may replay an old work list, so a keyed effect counts even if the occurrence has never begun it.
  * A trigger with its own payload usually has its own work. Only occurrences that share an effect with it count.
  * The search reads records, because they outlive the history of their occurrences.
"""

from __future__ import annotations

from tenure.v1.story_pb2 import EffectList, ListedEffect

from sidecar.core.coordination.record_rows import Effect, Record, RecordState
from sidecar.core.jobs.occurrence_rows import Occurrence, progress_key
from sidecar.core.machine import Machine
from sidecar.story.effect_lists import build_list
from sidecar.text.durations import utc

# The search starts at the next occurrence, which is the most likely to have taken over the work.
RECORDS_READ_MAX = 5_000
ADVICE = (
    "If this occurrence continues, it repeats each of them that it calls and has not made yet. If that is the same "
    'work, do not continue it. With key= and scope="job", an effect happens once across all occurrences.'
)


def find_later_effects(machine: Machine, row: Occurrence) -> EffectList | None:
    """List the effects that later occurrences have made and that ``row`` may make too, or return None."""
    # An effect's key starts with its occurrence's key, whose length is fixed for a job. The rest identifies the effect.
    start = len(machine.idempotency_key(row))
    own = {each.key[start:]: each for each in machine.effects_of(row)}
    later = [(record.key[start:], record, effect) for record, effect in _list_later(machine, row)]
    with_common_effect = {effect.occurrence for key, _, effect in later if key in own}

    found: dict[str, ListedEffect] = {}
    for key, record, effect in later:
        if row.payload is not None and effect.occurrence not in with_common_effect:
            continue  # A trigger with its own payload usually has its own work.
        # ``row`` may replay an old work list, and so reach a keyed effect that it has never begun.
        is_keyed = bool(effect.placement.key_definition)
        may_recur = key in own or is_keyed
        if may_recur and key not in found:
            found[key] = ListedEffect(name=effect.name, detail=effect.detail, note=_note(record, effect, own.get(key)))
    if not found:
        return None

    # Only the first few are shown. Start with those that ``row`` has begun, and end with those that it has finished.
    finished = {key for key, each in own.items() if each.state is RecordState.COMPLETED}
    order = sorted(found, key=lambda key: (key in finished, key not in own))
    text = "Later occurrences have already made {} that this one may make too"
    return build_list(text, [found[key] for key in order], ADVICE)


def _list_later(machine: Machine, row: Occurrence) -> list[tuple[Record, Effect]]:
    """Return the effects of later occurrences that may have happened and could be repeated, oldest first."""
    own = progress_key(row)
    name, has_due_time, _ = machine.idempotency_key(row).rpartition(f"-{row.due_ms}-")
    if not has_due_time:
        return []  # The keys of release 0.1.0 have another form.
    prefix = f"{name}-"
    # The scan starts at this occurrence's own records, which must not use up the limit.
    own_count, _ = machine.effect_counts(row)
    limit = RECORDS_READ_MAX + own_count
    found = []
    for record in machine.list_records(row.tenant, prefix, after=f"{prefix}{row.due_ms}", limit=limit):
        effect = record.effect
        if effect is None:
            continue
        is_same_job = effect.occurrence[:2] == own[:2]  # Another job's keys can have the same prefix.
        is_later = effect.occurrence > own
        if not (is_same_job and is_later):
            continue
        was_held_before_start = bool(effect.placement.stands_for)
        if was_held_before_start or record.state in (RecordState.FAILED, RecordState.RETRYABLE):
            continue
        if effect.placement.job_scope:
            continue  # The effect happens only once for the whole job.
        found.append((record, effect))
    return sorted(found, key=lambda each: each[0].begun_ms)


def _note(record: Record, effect: Effect, own: Record | None) -> str:
    """Describe how far the later occurrence (``record``) and this one (``own``) got with the same effect."""
    _, _, due_ms, _ = effect.occurrence
    there = "done" if record.state is RecordState.COMPLETED else "begun"
    if own is None:
        here = "not begun"
    elif own.state is RecordState.COMPLETED:
        here = "also done"
    else:
        here = "also begun"
    return f"{there} by the occurrence due {utc(due_ms)}, {here} by this one"
