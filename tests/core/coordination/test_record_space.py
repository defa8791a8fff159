"""Which records keep their month in a store that the effects of succeeded triggers have filled to a quarter."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.runs import spent_effects
from sidecar.core.jobs.specification import Schedule, ScheduleKind
from sidecar.core.kernel.results import BeginOutcome, Reason, TriggerRepeated
from tests.core.job_world import DAY_MS, EPOCH_MS, WHO
from tests.core.replay_world import IN_DOUBT, REJECTED, ReplayWorld


class Tickets(ReplayWorld):
    """A past success uses over a quarter of the store, and the trigger with the key "ticket" is running."""

    def __init__(self, level=7, **spec):
        super().__init__(level, limits=c.Limits(record_bytes_max=200_000), **spec)
        self.begin("large")
        self.end("large", bytes(51_000))
        self.complete()
        self.trigger(key="ticket")

    def begin(self, name, retention_ms=None, **placement):
        retention = {"keep_long": True} if retention_ms is None else {"retention_ms": retention_ms}
        about = {"tenant": "t", "key": self.key(name), "session": self.session, "owner_loss": c.OwnerLoss.UNKNOWN}
        return self.do(c.BeginRecord(**about, **retention, placement=c.Placement(**{"decorated": True} | placement)))

    def count_days(self, key):
        """Let time pass, and return whether the record lasts 1 day or 30."""
        found = []
        for ms in (DAY_MS - 60_000, 120_000, 29 * DAY_MS - 120_000, 2 * DAY_MS):
            self.wait(ms)
            found.append(self.machine.record("t", key) is not None)
        return {(True, False, False, False): 1, (True, True, True, False): 30}[tuple(found)]


@pytest.mark.gate
@pytest.mark.parametrize(("level", "days"), [(6, 1), (7, 30)])
def test_trigger_key_keeps_its_month(level, days):
    world = Tickets(level, history_age_ms=60_000)
    world.complete()
    assert world.count_days("ticket") == days


@pytest.mark.gate
@pytest.mark.parametrize(
    ("call", "days"),
    [
        ({}, 1),
        ({"decorated": False}, 30),
        ({"after_loss": True}, 30),
        ({"job_scope": True}, 30),
        ({"retention_ms": 30 * DAY_MS}, 30),
        ({"retention_ms": DAY_MS, "decorated": False}, 1),
    ],
)
def test_only_plain_decorated_effect_is_shortened(call, days):
    world = Tickets()
    world.perform("mail", **call)
    world.complete()
    assert world.count_days(world.key("mail")) == days


def test_spent_effect_stays_while_space_is_ample():
    world = Tickets()
    world.created = world.first
    assert world.count_days(world.key("large")) == 30


def test_lost_step_makes_no_effect_decorated():
    world = Tickets()
    world.step("list", b"1")
    world.perform("mail", decorated=False)
    world.fail(retryable=False)
    world.retry(drop_from_step="list")
    world.complete()
    assert world.record("mail").effect.placement.decorated
    assert world.count_days(world.key("mail")) == 30


def test_effect_of_due_time_keeps_its_month():
    world = Tickets(schedule=Schedule(kind=ScheduleKind.INTERVAL, interval_ms=DAY_MS))
    job, due_ms = world.machine.job("t", "j"), EPOCH_MS + world.now_ms
    at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": due_ms, "due": (c.Due(due_ms),)}
    world.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name="j", next_due_ms=0, **at),)))
    world.created = world.machine.occurrence("t", "j", due_ms, 0)
    world.perform("mail")
    world.complete()
    assert world.count_days(world.key("mail")) == 30


def test_effect_of_failure_keeps_its_month():
    world = Tickets(history_age_ms=60_000)
    world.perform("mail")
    world.fail(retryable=False)
    assert world.count_days(world.key("mail")) == 30


@pytest.mark.gate
def test_retried_success_replays_its_effects():
    world = Tickets()
    world.perform("mail")
    world.begin("pay")
    world.end("pay", **REJECTED)
    world.complete()
    world.pass_time(9 * DAY_MS)
    assert world.record("mail").retention_ms == 30 * DAY_MS
    world.retry()
    assert world.begin("mail").outcome is BeginOutcome.COMPLETED
    world.perform("pay")
    world.complete()
    assert world.count_days(world.key("mail")) == 1


def test_settled_doubt_keeps_its_month():
    world = Tickets()
    world.begin("pay")
    world.end("pay", **IN_DOUBT)
    world.complete()
    world.settle("pay", c.Resolution.COMPLETED)
    world.complete()
    assert world.row.is_final_success and world.count_days(world.key("pay")) == 30


def test_effect_that_outlives_its_run():
    world = Tickets()
    world.begin("mail")
    world.begin("pay")
    world.complete()
    world.end("mail")
    in_doubt = world.key("pay")
    assert world.count_days(world.key("mail")) == 1
    assert world.machine.record("t", in_doubt).expires_ms == 0


def test_later_job_scope_keeps_the_month():
    world = Tickets()
    world.perform("mail")
    lender = world.created
    world.trigger()
    assert world.begin("mail", job_scope=True).outcome is BeginOutcome.COMPLETED
    world.complete()
    world.created = lender
    world.complete()
    assert world.count_days(world.key("mail")) == 30


@pytest.mark.gate
def test_restore_keeps_extensions():
    world = Tickets(history_age_ms=60_000)
    world.complete()
    world.pass_time(3 * DAY_MS)
    world.restore()
    assert type(world.trigger(key="ticket")) is TriggerRepeated


def test_upgrade_helps_new_keys_and_changes_no_record():
    world = Tickets(level=6, history_age_ms=60_000)
    world.perform("mail", retention_ms=30 * DAY_MS)
    before = world.machine._records.page("t", "", "", 10, None)
    world.upgrade(7)
    world.complete()
    assert [world.machine.record("t", each.key).expires_ms for each in before] == [each.expires_ms for each in before]
    world.trigger(key="next")
    world.complete()
    assert world.count_days("next") == 30


def test_large_run_is_shortened_in_batches(monkeypatch):
    monkeypatch.setattr(spent_effects, "SHORTENED_PER_APPLY_MAX", 2)
    world = Tickets()
    for name in "ecadb":
        world.perform(name)
    world.complete()
    for left in (3, 1, 0):
        assert sum(each.retention_ms > DAY_MS for each in world.machine.effects_of(world.row)) == left
        assert (world.machine.next_deadline_ms() == world.now_ms) == bool(left)
        world.wait(0)


def test_extension_uses_no_quota_until_next_attempt():
    world = Tickets(history_age_ms=60_000)
    world.complete()
    world.do(c.BeginRecord(tenant="t", key="a", session=world.session, keep_long=True))
    world.do(c.SetQuotas(tenant="t", most=(("records", 2),), **WHO))
    world.pass_time(60_000)
    world.pass_time(2 * DAY_MS)
    assert world.machine.counts()["records"] == 3
    assert world.do(c.BeginRecord(tenant="t", key="b", session=world.session)).outcome is BeginOutcome.NEW
    assert world.do(c.BeginRecord(tenant="t", key="a", session=world.session)).reason is Reason.RECORDS_FULL
