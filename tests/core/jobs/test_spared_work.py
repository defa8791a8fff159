"""Failed work stays retryable for its history's age, and a result can be collected for a day."""

import pytest

from chaos.sim import thresholds
from sidecar.core import commands as c
from sidecar.core.jobs.long_histories import REMOVED_PER_REQUEST_MAX, REMOVED_PER_TICK_MAX
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.occurrence_rows import Origin, row_key
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Reason, Rejected, TriggerRepeated
from tests.core.derived import check_derived, restored
from tests.core.job_world import AGENT, DAY_MS, EPOCH_MS, WHO, World
from tests.core.jobs.test_eviction import DAILY, Store

HOUR_MS = DAY_MS // 24


class Orders(Store):
    """A store whose job has the default history."""

    def __init__(self, level=LEVEL, **limits):
        super().__init__(level, **limits)
        self.change("j", history_count=100)

    def order(self, name="j", *, payload=0, result=0, fails=False, **options):
        assert not isinstance(self.start(name, payload=bytes(payload), **options), Rejected)
        key = row_key(self.row)
        if fails:
            self.fail(retryable=False)
        else:
            self.do(c.CompleteRun(**self.holder, result=bytes(result)))
        return key

    def orders(self, count, name="j", **options):
        return [self.order(name, **options) for _ in range(count)]

    def kept(self, keys):
        return [key for key in keys if key in self.rows]

    def days_kept(self, condition):
        return (self.now_ms - min(row.ended_ms for row in self.rows.values() if condition(row))) / DAY_MS

    def restart(self):
        check_derived(self.machine)
        self.machine = restored(self.machine)
        self.rows = self.machine._occurrences.table


def resolve(world, row, resolution=c.OccurrenceResolution.FAILED, **changes):
    where = {"tenant": "t", "job": row.job, "due_ms": row.due_ms, "sequence": row.sequence, "attempt": row.attempt}
    return world.do(c.ResolveOccurrence(**where | changes, resolution=resolution, **WHO))


# ---- a day to collect results ----------------------------------------------------------------------------------------


@pytest.mark.gate
def test_results_last_a_day_and_then_shrink_in_bounded_steps():
    store = Orders()
    keys = store.orders(1_500, result=10)
    store.wait(600_000)
    assert store.kept(keys) == keys
    store.restart()
    store.wait(DAY_MS - 620_000)
    assert store.kept(keys) == keys
    assert 0 <= store.machine.next_deadline_ms() - (store.rows[keys[0]].ended_ms + DAY_MS) < 1_000

    store.do(c.RenewSessions(sessions=(store.session,)), after_ms=60_000)
    assert len(store.rows) == 1_500 - REMOVED_PER_REQUEST_MAX
    store.do(c.Tick())
    assert len(store.rows) == 1_500 - REMOVED_PER_REQUEST_MAX - REMOVED_PER_TICK_MAX
    store.restart()
    store.catch_up()
    assert store.kept(keys) == keys[-100:] and not store.shortenings


@pytest.mark.parametrize(("level", "count", "kept"), [(LEVEL, 5, 5), (LEVEL, 99, 99), (LEVEL, 100, 105), (9, 100, 100)])
def test_low_count_and_level_9_trim_at_once(level, count, kept):
    store = Orders(level)
    store.change("j", history_count=count)
    store.orders(105)
    assert len(store.rows) == kept


def test_count_still_trims_scheduled_occurrences_behind_a_trigger():
    store = Orders()
    store.define("daily", schedule=DAILY)
    key = store.order("daily")
    for _ in range(110):
        store.come_due("daily", next_due_ms=EPOCH_MS + DAY_MS)
        store.complete()
    assert key in store.rows and sum(row.origin is Origin.SCHEDULE for row in store.rows.values()) == 100


@pytest.mark.gate
def test_busy_job_keeps_about_a_day_of_rows():
    store = Orders()
    for _ in range(4 * 24):
        store.orders(10)
        store.wait(HOUR_MS)
        store.catch_up()
    assert 230 <= len(store.rows) <= 240


@pytest.mark.parametrize(("change", "kept"), [("raise", 110), ("delete", 100)])
def test_surplus_rows_follow_their_job(change, kept):
    store = Orders()
    store.orders(110)
    store.change("j", history_count=200) if change == "raise" else store.delete()
    store.wait(DAY_MS + 1_000)
    store.catch_up()
    assert len(store.rows) == kept and not any(row.surplus for row in store.rows.values())
    check_derived(store.machine)


def test_retried_surplus_row_counts_again():
    with thresholds.applied({"jobs.occurrence_table.COLLECTING_COUNT_MIN": 1}):
        world = World(level=LEVEL, history_count=1)
        first = world.trigger()
        world.fail(retryable=False)
        world.trigger()
        world.fail(retryable=False)
        world.created = first
        assert world.row.surplus
        world.retry()
        world.complete()
        assert (world.row.state, world.row.surplus) == (State.SUCCEEDED, False)


def test_key_outlasts_its_surplus_row():
    store = Orders()
    key = store.order(key="order-7")
    store.orders(100)
    assert store.rows[key].surplus and not store.machine._occurrences.keeps_key(key)
    store.wait(2 * DAY_MS)
    assert key not in store.rows and isinstance(store.start(key="order-7", payload=b""), TriggerRepeated)


def test_long_history_keeps_recent_results_beyond_its_part_of_the_table():
    with thresholds.applied({"jobs.long_histories.ORDINARY_ROWS": 4}):
        store = Store(10, occurrences_max=20)
        store.succeed(0, count=20)
        assert len(store.rows) == 20
        check_derived(store.machine)
        store.wait(DAY_MS + 1_000)
        store.catch_up()
        assert len(store.rows) == 15


# ---- the order of eviction at level 10--------------------------------------------------------------------------------


@pytest.mark.gate
@pytest.mark.parametrize("pause_ms", [0, HOUR_MS])
def test_surplus_gives_way_first_and_is_no_loss(pause_ms):
    store = Orders(10, job_bytes_max=5_000_000)
    store.define("weekly")
    weekly = store.order("weekly", result=20_000)
    store.wait(2 * HOUR_MS)
    for _ in range(40):
        keys = store.orders(10, result=20_000)
        store.wait(pause_ms // 4)
    assert store.rows[weekly].result and all(store.rows[key].result for key in keys)
    assert store.used <= 5_000_000 and not store.shortenings
    check_derived(store.machine)


@pytest.mark.gate
@pytest.mark.parametrize(("level", "kept"), [(10, 40), (9, 1)])
def test_fresh_rows_survive_a_full_table(level, kept):
    store = Store(level, occurrences_max=300)
    store.succeed(0, count=300)
    store.wait(2 * HOUR_MS)
    store.define("brief", history_age_ms=HOUR_MS)
    for _ in range(40):
        store.start("brief")
        store.complete()
    assert sum(row.job == "brief" for row in store.rows.values()) == kept


def test_caller_gets_a_row_that_is_evicted_from_a_full_table():
    store = Orders(10, occurrences_max=2)
    first, *_ = store.orders(3, result=5)
    assert first not in store.rows and store.machine._occurrences.trimmed.find(first, store.now_ms).result == bytes(5)


def test_surplus_row_outlasts_older_history_for_an_hour():
    store = Orders(10, occurrences_max=104)
    store.define("old")
    old = store.orders(3, "old")
    store.wait(2 * HOUR_MS)
    keys = store.orders(102)
    assert store.kept(old + keys) == old[1:] + keys
    store.wait(HOUR_MS)
    store.order()
    assert store.kept(old + keys) == old[1:] + keys[1:]


@pytest.mark.gate
def test_burst_in_a_full_table_displaces_older_history_up_to_half():
    store = Orders(10, occurrences_max=600)
    store.define("old", history_count=1_000)
    old = store.orders(600, "old")
    store.wait(2 * DAY_MS)
    keys = store.orders(150)
    assert store.kept(keys) == keys
    store.restart()
    store.orders(450)
    assert len(store.kept(old)) in range(198, 202)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("level", "failing_of_50", "failures_days", "results_days"),
    [(9, 1, (0, 13), (11, 13)), (10, 1, (29, 30), (10, 12)), (10, 25, (2, 3), (11, 14))],
)
def test_daily_failures_are_spared_but_fill_no_store(level, failing_of_50, failures_days, results_days):
    """Ten thousand daily orders with payloads of 10 kB and results of 2 kB, and the default limit, divided by 200."""
    store = Orders(level, job_bytes_max=c.Limits().job_bytes_max // 200)
    store.change("j", history_count=1_000)
    for _ in range(40):
        store.wait(DAY_MS)
        for number in range(50):
            store.order(payload=10_000, result=2_000, fails=number < failing_of_50)
    assert failures_days[0] <= store.days_kept(lambda row: row.payload) <= failures_days[1]
    assert results_days[0] <= store.days_kept(lambda row: row.result) <= results_days[1]
    check_derived(store.machine)


@pytest.mark.parametrize("limit", [{"occurrences_max": 10}, {"job_bytes_max": 10_000}, {"job_bytes_max": 50_000}])
@pytest.mark.parametrize(("level", "gives_up", "is_kept"), [(10, False, True), (10, True, False), (9, False, False)])
def test_failure_is_spared_until_it_is_given_up(limit, level, gives_up, is_kept):
    store = Orders(level, **limit)
    key = store.order(payload=2_000, fails=True)
    created = store.created
    if gives_up:
        resolve(store, store.row)
    store.wait(2 * DAY_MS)
    store.orders(20, result=limit.get("job_bytes_max", 0) // 10)
    store.restart()
    store.created = created
    assert bool(key in store.rows and store.rows[key].payload) == is_kept
    assert isinstance(store.retry(), Rejected) != is_kept


def test_failures_beyond_half_give_way_to_results():
    store = Orders(10, occurrences_max=10)
    failures = store.orders(10, payload=10, fails=True)
    results = store.orders(20)
    assert store.kept(failures) == failures[-5:] and store.kept(results) == results[-5:]


# ---- giving up -------------------------------------------------------------------------------------------------------


def failed_world(level=LEVEL):
    world = World(level=level)
    world.trigger(payload=b"order")
    world.fail(retryable=False)
    return world


def test_given_up_failure_keeps_its_outcome_and_only_operators_retry_it():
    world = failed_world()
    before = world.row
    assert not isinstance(resolve(world, before), Rejected)
    row = world.row
    assert (row.state, row.error, row.payload, row.ended_ms) == (State.FAILED, "no", b"order", before.ended_ms)
    assert before.is_undone_trigger and not row.is_undone_trigger
    assert (row.steps[-1].what, row.steps[-1].actor, world.machine.job("t", "j").failed) == ("resolved", "ann", 1)
    assert resolve(world, row).reason is Reason.OCCURRENCE_NOT_HELD
    assert world.retry(AGENT).reason is Reason.OCCURRENCE_PROTECTED
    world.retry()
    world.fail(retryable=False)
    assert world.row.is_undone_trigger


def test_giving_up_needs_the_level_the_attempt_and_a_failure():
    old = failed_world(level=9)
    assert resolve(old, old.row).reason is Reason.OCCURRENCE_NOT_HELD
    world = failed_world()
    assert resolve(world, world.row, attempt=2).reason is Reason.ATTEMPT_STALE
    for other in (c.OccurrenceResolution.SUCCEEDED, c.OccurrenceResolution.RETRY):
        assert resolve(world, world.row, other).reason is Reason.OCCURRENCE_NOT_HELD
    world.retry()
    assert resolve(world, world.row).reason is Reason.OCCURRENCE_NOT_HELD
    world.complete()
    assert resolve(world, world.row).reason is Reason.OCCURRENCE_NOT_HELD
