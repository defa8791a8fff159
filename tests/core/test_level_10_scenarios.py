"""Rules of level 10 at the shipped thresholds. scenarios.py has recorded these logs, which no other test reaches."""

import pytest

from sidecar.core import commands as c
from sidecar.core.coordination.families import FAMILY_MIN
from sidecar.core.extensions.notifications.election_alerts import QUIET_MS
from sidecar.core.jobs import sweeps
from sidecar.core.jobs.erasure import EVENTS_PER_ROW
from sidecar.core.jobs.occurrence_table import COLLECTING_COUNT_MIN
from sidecar.core.jobs.specification import WebhookTargets
from sidecar.core.kernel.results import BeginOutcome, LeaseQueued, Reason
from tests.core.job_world import EPOCH_MS, WHO, World

pytestmark = pytest.mark.gate


def prepare(world, command):
    """Apply a command outside the recorded log, which must stay short."""
    return world.machine.apply(c.Stamp(world.now_ms, EPOCH_MS + world.now_ms), c.Request(command=command))[0]


def test_last_rounds_report_what_they_find():
    world = World(level=10)
    begin = c.BeginRecord(tenant="t", key="order-7", session=world.session, is_last=True)
    assert [world.do(begin).outcome for _ in range(2)] == [BeginOutcome.NEW, BeginOutcome.IN_PROGRESS]
    assert not world.do(c.ClaimRun(tenant="t", session=world.session, jobs=("j",), is_last=True)).run


def test_wait_that_timed_out_stays_rejected():
    world = World(level=10)
    world.do(c.AcquireLease(tenant="t", session=world.session, name="gpu"))
    waiter = {"tenant": "t", "session": world.join(), "name": "gpu", "waiter": "w"}
    acquire, key = c.AcquireLease(**waiter, wait_ms=60_000), c.RequestKey("t", "", "request")
    assert isinstance(world.do(acquire, key=key), LeaseQueued)
    world.do(c.CancelWait(**waiter, timed_out=True))
    world.leave()
    assert world.do(acquire, key=key).reason is Reason.LEASE_HELD


def test_family_recovers_after_a_quiet_time():
    world = World(level=10)
    holder = {"tenant": "t", "session": world.session}
    world.do(c.SetWebhooks(tenant="t", hooks=WebhookTargets("https://a.example/bad", "", "https://a.example"), **WHO))
    for number in range(FAMILY_MIN):
        world.do(c.AcquireLease(**holder, name=f"c:{number}", election=c.ElectionSpec("team"), steps_down=True))
    world.do(c.ReportStalls(**holder, stalls=(c.ReportedStall(c.StallCause.BLOCKED_LOOP, "c:0", "", "app.py:7", 100),)))
    world.do(c.ReportStalls(**holder, stalls=()))
    assert [row.what for row in world.machine.notifications.values()] == ["stalled"]
    world.wait(QUIET_MS)
    assert [row.what for row in world.machine.notifications.values()] == ["stalled", "recovered"]


def test_recent_trigger_outlasts_history_count():
    world = World(level=10, history_count=COLLECTING_COUNT_MIN)
    for _ in range(COLLECTING_COUNT_MIN):
        world.now_ms += 10
        world.created = prepare(world, c.TriggerJob(tenant="t", name="j", **WHO))
        prepare(world, c.CompleteRun(**world.holder))
    world.trigger()
    world.complete()
    rows = world.machine.occurrences("t", "j", None, 2 * COLLECTING_COUNT_MIN)
    assert [row.surplus for row in rows] == [False] * COLLECTING_COUNT_MIN + [True]


def test_erasure_scans_many_events_in_two_slices():
    world = World(level=10)
    world.delete()
    for _ in range(sweeps.ROWS_PER_SLICE * EVENTS_PER_ROW // 2):
        token = prepare(world, c.AcquireLease(tenant="t", session=world.session, name="gpu")).token
        prepare(world, c.ReleaseLease(tenant="t", session=world.session, name="gpu", token=token))
    world.do(c.DeleteJob(tenant="t", name="j", erases=True, **WHO))
    for is_erasing in (True, False):
        world.wait(sweeps.SLICE_MS)
        assert world.machine.is_erasing("t", "j") == is_erasing
