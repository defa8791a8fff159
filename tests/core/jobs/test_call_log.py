"""Which reported calls are kept. `World` repeats every command on a copy loaded from a snapshot."""

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.runs import call_log
from sidecar.core.kernel.results import Done, Rejected
from tests.core.jobs.test_step_space import SPEC, Store, holder

# The store has 100,000 bytes for steps, and so 12,500 for calls. With its overhead, such a call takes a tenth of that.
TRACEBACK = "x" * 990


def call(number, state=c.CallState.DONE, traceback=TRACEBACK):
    return c.Call(number=number, kind=1, state=state, traceback=traceback)


def report(store, run, *calls):
    return store.do(c.ReportCalls(**holder(run), calls=calls))


def logged(store, run):
    row = store.machine.occurrence(run.tenant, run.job, run.due_ms, run.sequence)
    return [each.call for each in store.machine.calls_of(row)]


def reported(store, job, count, tenant="t"):
    run = store.start(job, 0, tenant)
    assert isinstance(report(store, run, *map(call, range(1, count + 1))), Done)
    return run


@pytest.mark.gate
def test_later_report_replaces_the_call():
    store = Store()
    run = store.start("a", 0)
    for _ in range(30):
        report(store, run, call(2, c.CallState.RUNNING), call(1))
    report(store, run, call(2, c.CallState.FAILED))
    assert logged(store, run) == [call(1), call(2, c.CallState.FAILED)]


def test_ended_run_cannot_report():
    store = Store()
    run = store.failed("a", 0)
    assert isinstance(report(store, run, call(1)), Rejected)
    assert not logged(store, run)


@pytest.mark.gate
def test_successes_give_way_before_an_older_failure():
    store = Store()
    failed = reported(store, "a", 4)
    store.do(c.FailRun(**holder(failed), error="no", retryable=False))
    successes = []
    for _ in range(5):
        successes.append(reported(store, "b", 3))
        store.do(c.CompleteRun(**holder(successes[-1])))
    assert [len(logged(store, run)) for run in (failed, *successes)] == [4, 0, 0, 0, 3, 3]


def test_largest_tenant_gives_way():
    store = Store()
    small = reported(store, "a", 2, "small")
    large = [reported(store, "a", 3, "large") for _ in range(3)]
    assert [len(logged(store, run)) for run in (small, *large)] == [2, 0, 3, 3]


@pytest.mark.gate
def test_calls_never_displace_steps():
    store = Store()
    failed = store.failed("a", 4)
    running = store.start("b", 4)
    for number in range(1, 200):
        assert isinstance(report(store, running, call(number)), Done)
    assert store.kept(failed, running, store.start("c", 2)) == [4, 4, 2]


def test_full_occurrence_drops_reused_calls_first(monkeypatch):
    monkeypatch.setattr(call_log, "OCCURRENCE_BYTES_MAX", 6_000)
    store = Store()
    run = store.start("a", 0)
    report(store, run, call(1), call(2, c.CallState.REUSED), call(3), call(4), call(5))
    assert [each.number for each in logged(store, run)] == [1, 3, 4, 5]
    report(store, run, call(6))
    assert [each.number for each in logged(store, run)] == [3, 4, 5, 6]


def test_calls_leave_with_their_occurrence():
    store = Store()
    run = reported(store, "a", 2)
    store.do(c.CompleteRun(**holder(run)))
    store.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name="a", spec=replace(SPEC, history_count=1)),), actor="a"))
    store.do(c.CompleteRun(**holder(store.start("a", 0))))
    assert store.machine.occurrence(run.tenant, run.job, run.due_ms, run.sequence) is None
    assert store.machine._context.part(call_log.CallLog).collect_state() == {call_log.CALLS: []}


def test_notices_are_the_last_to_give_way(monkeypatch):
    monkeypatch.setattr(call_log, "OCCURRENCE_BYTES_MAX", 3_000)
    store = Store(5)
    run = store.start("a", 0)
    report(store, run, replace(call(1, c.CallState.REUSED), notice=1), call(2), call(3))
    assert [each.number for each in logged(store, run)] == [1, 3]


@pytest.mark.gate
@pytest.mark.parametrize("level", [4, 5])
def test_resolved_success_gives_way_on_every_node(level):
    store = Store(level)
    older = reported(store, "a", 4)
    store.trigger()
    resolved = store.row
    store.do(c.ReportCalls(**store.holder, calls=tuple(map(call, range(1, 5)))))
    store.effect("mail", in_doubt=True)
    store.complete()
    where = {"tenant": "t", "job": "j", "due_ms": resolved.due_ms, "sequence": resolved.sequence, "attempt": 1}
    store.do(c.ResolveOccurrence(**where, resolution=c.OccurrenceResolution.SUCCEEDED, actor="ann", reason="checked"))
    store.upgrade(5)
    reported(store, "b", 4)
    assert [len(logged(store, run)) for run in (older, resolved)] == [4, 0]
