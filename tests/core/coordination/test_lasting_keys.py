"""A key lasts as long as its caller was told, however full the store is. That needs level 10."""

import random

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.specification import Schedule, ScheduleKind
from sidecar.core.kernel import field_bounds
from sidecar.core.kernel.defaults import as_of_level, latest_defaults
from sidecar.core.kernel.results import BeginOutcome, Reason, Rejected, TriggerRepeated
from sidecar.core.legacy.level_10 import DROPPED
from tests.core.coordination.test_record_space import Tickets
from tests.core.derived import check_derived
from tests.core.job_world import DAY_MS, EPOCH_MS, WHO, World

DEFAULTS = as_of_level(10, latest_defaults(c.Limits))


class Keys(World):
    """Plain keys of several tenants."""

    def __init__(self, level=10, **limits):
        super().__init__(c.Limits(**limits), level)

    def begin_key(self, key, tenant="t", **options):
        about = {"suffix": "x", "ttl_ms": field_bounds.TTL_MAX_MS, "connection": "c", "node": "n1"}
        self.owner = {"tenant": tenant, "session": self.do(c.OpenSession(tenant=tenant, **about)).session}
        return self.do(c.BeginRecord(**self.owner, key=key, keep_long="retention_ms" not in options, **options))

    def store(self, key, size=0, tenant="t", **options):
        """Complete a key with a result of ``size`` bytes. Return the rejection, if there is one."""
        result = self.begin_key(key, tenant, **options)
        if not isinstance(result, Rejected):
            result = self.do(c.CompleteRecord(**self.owner, key=key, attempt=1, result=bytes(size)))
        return result if isinstance(result, Rejected) else None

    def has_result(self, key, tenant="t"):
        return self.machine.record(tenant, key).error != DROPPED

    @property
    def pinned_bytes(self):
        return next(each.used for each in self.machine.fullness(0) if each.kind == "record_bytes")


def test_default_limits_rise_with_the_level():
    before = as_of_level(9, latest_defaults(c.Limits))
    assert (before.records_max, before.record_bytes_max) == (1_000_000, 256 << 20)
    assert (DEFAULTS.records_max, DEFAULTS.record_bytes_max) == (1_500_000, 600_000_000)


@pytest.mark.gate
@pytest.mark.parametrize(("level", "is_known"), [(9, False), (10, True)])
def test_other_tenants_results_shorten_no_key(level, is_known):
    world = Keys(level, record_bytes_max=256_000)
    world.store("export", 70_000, "other")
    world.store("charge", 10)
    world.wait(30 * DAY_MS - 1_000)
    assert (world.begin_key("charge").outcome is BeginOutcome.COMPLETED) == is_known


def test_attempt_from_before_the_upgrade_gets_its_month():
    world = Keys(9, record_bytes_max=256_000)
    world.store("export", 70_000, "other")
    world.begin_key("charge")
    world.upgrade(10)
    world.do(c.CompleteRecord(**world.owner, key="charge", attempt=1))
    assert world.machine.record("t", "charge").expires_ms == world.now_ms + 30 * DAY_MS


@pytest.mark.parametrize(
    ("call", "days"),
    [({}, 1), ({"decorated": False}, 30), ({"job_scope": True}, 30), ({"retention_ms": 30 * DAY_MS}, 30)],
)
def test_decorated_effect_expires_a_day_after_success(call, days):
    world = Tickets(10)
    world.perform("mail", **call)
    world.complete()
    assert world.count_days(world.key("mail")) == days


def test_day_counts_from_the_final_success():
    world = Tickets(10)
    world.perform("mail")
    world.fail(retryable=False)
    world.pass_time(20 * DAY_MS)
    world.retry()
    assert world.begin("mail").outcome is BeginOutcome.COMPLETED
    world.complete()
    assert world.count_days(world.key("mail")) == 1


def test_only_a_confirmed_backfill_repeats_a_spent_effect():
    world = Tickets(10, schedule=Schedule(kind=ScheduleKind.INTERVAL, interval_ms=DAY_MS), history_age_ms=5 * DAY_MS)
    job = world.machine.job("t", "j")
    due_ms = EPOCH_MS + world.now_ms
    at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": due_ms, "due": (c.Due(due_ms),)}
    world.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name="j", next_due_ms=0, **at),)))
    world.created = world.machine.occurrence("t", "j", due_ms, 0)
    world.perform("mail")
    world.complete()
    key = world.key("mail")

    def backfill(**confirmed):
        command = c.BackfillJob(tenant="t", name="j", revision=job.revision, due_ms=(due_ms,), **WHO, **confirmed)
        return world.do(command).due[0][2]

    world.wait(2 * DAY_MS)
    assert world.machine.record("t", key) is None and backfill() == "succeeded"
    world.wait(5 * DAY_MS)
    assert backfill() == "forgotten"
    assert backfill(repeat_forgotten=True) == ""


def test_trigger_key_has_its_own_retention():
    world = Tickets(10)
    world.complete()
    world.trigger(key="hour", retention_ms=3_600_000)
    world.wait(2 * DAY_MS)
    assert type(world.trigger(key="hour")) is TriggerRepeated, "an unfinished occurrence keeps its key"
    world.session = world.join()
    world.wait(60_000)
    world.complete()
    assert type(world.trigger(key="hour")) is not TriggerRepeated
    assert type(world.trigger(key="ticket")) is TriggerRepeated


def test_short_retentions_free_a_full_store():
    world = World(c.Limits(records_max=8), level=10)
    for number in range(20):
        assert not isinstance(world.trigger(key=str(number), retention_ms=1_000), Rejected)
        world.complete()
        assert type(world.trigger(key=str(number))) is TriggerRepeated
        world.wait(1_000)


@pytest.mark.gate
def test_oldest_plain_result_of_largest_tenant_gives_way():
    world = Keys(record_bytes_max=128_000)
    world.store("given", 20_000, retention_ms=9 * DAY_MS)
    world.store("small", 256)
    world.store("theirs", 15_000, "other")
    for key in ("first", "second", "third"):
        world.store(key, 20_000)
    assert world.store("early", 40_000).reason is Reason.RECORDS_FULL
    pinned = world.pinned_bytes
    world.wait(DAY_MS + 3_600_000)
    assert world.pinned_bytes < pinned - 55_000
    assert world.store("late", 40_000) is None
    assert [world.has_result(key) for key in ("given", "small", "first", "third")] == [True, True, False, True]
    assert world.has_result("theirs", "other")
    assert world.begin_key("first").outcome is BeginOutcome.FAILED


def test_tenant_displaces_no_smaller_tenant():
    world = Keys(record_bytes_max=128_000)
    world.store("theirs", 30_000, "other")
    world.store("given", 70_000, retention_ms=9 * DAY_MS)
    world.wait(2 * DAY_MS)
    assert world.store("more", 40_000).reason is Reason.RECORDS_FULL
    assert world.has_result("theirs", "other")


def test_quota_drops_only_the_tenants_own_results():
    world = Keys()
    world.do(c.SetQuotas(tenant="t", most=(("record_bytes", 30_000),), **WHO))
    world.store("theirs", 90_000, "other")
    world.store("old", 20_000)
    world.wait(2 * DAY_MS)
    assert world.store("new", 20_000) is None
    assert not world.has_result("old")
    assert "eighth" not in world.store("more", 20_000).message and world.has_result("theirs", "other")


def test_retryable_key_is_no_new_key():
    world = Keys(records_max=8, record_bytes_max=8_000)
    world.begin_key("retried")
    world.do(c.FailRecord(**world.owner, key="retried", attempt=1, retryable=True))
    world.store("filler", 2_700, retention_ms=DAY_MS)
    assert "eighth" in world.begin_key("new").message
    assert world.begin_key("retried").attempt == 2


@pytest.mark.parametrize("seed", range(8))
def test_no_stored_key_is_forgotten_early(seed):
    pick = random.Random(seed)
    world = Keys(records_max=24, record_bytes_max=60_000)
    promised = {}
    for number in range(40):
        key = (pick.choice("tuv"), f"key-{number}")
        if world.store(key[1], pick.choice((0, 300, 9_000)), key[0]) is None:
            promised[key] = world.now_ms + 30 * DAY_MS
        world.wait(pick.choice((0, DAY_MS // 2, 3 * DAY_MS)))
        assert all(world.machine.record(*each) for each, until_ms in promised.items() if world.now_ms < until_ms)
    assert len(promised) > 20


class Customers(World):
    """Four customers and the default limits, scaled from 10,000."""

    COUNT = 4

    def __init__(self):
        limits = {name: getattr(DEFAULTS, name) * self.COUNT // 10_000 for name in ("records_max", "record_bytes_max")}
        self.rejected_on = {}
        self.day = 0
        super().__init__(c.Limits(**limits), level=10)

    def do(self, command):
        self.now_ms += 1
        return self.machine.apply(c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), c.Request(command=command))[0]

    def store(self, kind, key, result=b"receipt", **placement):
        about = {"tenant": "t", "key": key, "session": self.session}
        outcome = self.do(c.BeginRecord(**about, keep_long=True, placement=c.Placement(**placement)))
        if not isinstance(outcome, Rejected):
            outcome = self.do(c.CompleteRecord(**about, attempt=1, result=result))
        if isinstance(outcome, Rejected):
            self.rejected_on.setdefault(kind, self.day)

    def live(self, days, effects=0, keys=0, results=0):
        for self.day in range(1, days + 1):
            for customer in range(self.COUNT):
                self.trigger()
                for number in range(effects):
                    self.store("effect", self.key(f"mail-{number}"), decorated=True)
                self.complete()
                for number in range(keys):
                    self.store("key", f"{self.day}-{customer}-{number}")
            for number in range(results):
                self.store("result", f"result-{self.day}-{number}", bytes(10_000))
            self.leave()
            self.wait(DAY_MS - self.now_ms % DAY_MS)
            self.session = self.join(follows_paths=True)
        check_derived(self.machine)


def test_ten_effects_and_three_keys_a_day_fit():
    world = Customers()
    world.live(65, effects=10, keys=3)
    assert not world.rejected_on
    assert all(world.machine.record("t", f"{day}-0-0") for day in range(37, 66))


def test_too_many_keys_reject_no_effect():
    world = Customers()
    world.live(40, effects=10, keys=10)
    assert world.rejected_on == {"key": 13}, "twelve days of keys fit"


def test_large_daily_results_cause_no_rejection():
    world = Customers()
    world.live(65, results=1)
    assert not world.rejected_on
    assert world.machine.record("t", "result-37-0").error == DROPPED
    assert len(world.machine.record("t", "result-60-0").result) == 10_000
