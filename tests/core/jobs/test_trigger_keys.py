"""The keys of triggers, and the results that their callers wait for."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs import trimmed
from sidecar.core.jobs.occurrence_rows import OccurrenceState, ResultType, row_key
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.results import OccurrenceCreated, Reason, TriggerRepeated
from tests.core.job_world import DAY_MS, WHO, World


def is_repeat_of(result, first):
    return type(result) is TriggerRepeated and (result.due_ms, result.sequence) == (first.due_ms, first.sequence)


def test_key_outlasts_history_and_job():
    world = World(level=4, history_count=1)
    first = world.trigger(key="a")
    world.complete()
    world.trigger(key="b")
    world.complete()
    world.delete()
    world.wait(29 * DAY_MS)
    world.define()
    assert is_repeat_of(world.trigger(key="a"), first) and world.row is None
    world.wait(DAY_MS)
    assert type(world.trigger(key="a")) is OccurrenceCreated


def test_repeated_key_writes_no_audit_row():
    world = World(level=4)
    for key in "aaba":
        world.do(c.TriggerJob(tenant="t", name="j", key=key, **WHO), Author("bot", Role.AGENT, "", "TriggerJobOnce"))
    assert len(list(world.machine.audit_entries())) == 2


def test_key_lasts_as_long_as_held_occurrence():
    world = World(level=4)
    world.leave()
    first = world.trigger(key="a")
    world.wait(100 * DAY_MS)
    assert is_repeat_of(world.trigger(key="a"), first) and world.row.held


@pytest.mark.gate
@pytest.mark.parametrize(
    ("limits", "reason"),
    [
        ({"records_max": 2}, Reason.RECORDS_FULL),
        ({"record_bytes_max": 600}, Reason.RECORDS_FULL),
        ({"occurrences_max": 2}, Reason.OCCURRENCES_FULL),
    ],
)
def test_full_store_rejects_only_new_keys(limits, reason):
    world = World(c.Limits(**limits), level=4)
    first = world.trigger(key="a")
    world.trigger(key="b")
    assert world.trigger(key="c").reason is reason
    assert is_repeat_of(world.trigger(key="a"), first)
    assert len(world.machine.occurrences("t", "j", None, 10)) == 2
    world.do(c.SetLimits(limits=c.Limits()))
    assert type(world.trigger(key="c")) is OccurrenceCreated


def test_crowded_store_keeps_new_keys_one_day():
    world = World(c.Limits(records_max=4), level=4, history_age_ms=60_000)
    for key in "ab":
        world.trigger(key=key)
        world.complete()
    world.wait(DAY_MS - 1_000)
    assert world.machine.record("t", "b") is not None
    world.wait(1_000)
    assert world.machine.record("t", "a") is not None and world.machine.record("t", "b") is None


def test_restored_key_returns_held_occurrence():
    world = World(level=4)
    first = world.trigger(key="a")
    world.restore()
    assert is_repeat_of(world.trigger(key="a"), first) and world.row.held


def test_other_record_with_the_key_is_a_mismatch():
    world = World(level=4)
    world.do(c.BeginRecord(tenant="t", key="a", session=world.session))
    assert world.trigger(key="a").reason is Reason.RECORD_MISMATCH


def test_evicted_result_is_marked_despite_other_reason():
    world = World(c.Limits(job_bytes_max=10_000), level=4)
    world.trigger()
    world.effect("email", error="bounced")
    world.do(c.CompleteRun(**world.holder, result=b"x" * 6_000))
    key = row_key(world.row)
    world.trigger(payload=b"x" * 6_000)
    row = world.machine.occurrence(*key)
    assert (row.state, row.result, row.result_type) == (OccurrenceState.SUCCEEDED, b"", ResultType.NOT_KEPT)


def test_trimmed_results_are_bounded_by_size_and_age(monkeypatch):
    monkeypatch.setattr(trimmed, "BYTES_MAX", 2 * (trimmed.ROW_BYTES + 1))
    world = World(level=4, history_count=1)
    keys = []
    for _ in range(4):
        world.trigger()
        world.do(c.CompleteRun(**world.holder, result=b"x"))
        keys.append(row_key(world.row))
    assert [world.machine.recent_occurrence(key) is not None for key in keys] == [False, True, True, True]
    world.wait(trimmed.AGE_MAX_MS)
    assert [world.machine.recent_occurrence(key) is not None for key in keys] == [False, False, False, True]
