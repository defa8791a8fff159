"""Runs that meet a full store."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.reasons import WaitCause
from sidecar.core.jobs.runs import space_waits
from sidecar.core.jobs.specification import Delivery, HolderLoss, Overlap, Retry
from sidecar.core.kernel.results import BeginOutcome, Reason, Rejected
from tests.core.job_world import EPOCH_MS, WHO, World

ONE_ATTEMPT = Retry(attempts_max=1)
TOGETHER = {"overlap": Overlap.ALLOW, "concurrent_max": 8}
REJECTION = "LimitReached: the records are full"
SIZE = 50_000


class Store(World):
    def __init__(self, level=11, limits=None, **spec):
        super().__init__(c.Limits(**limits or {}), level, **{"retry": ONE_ATTEMPT} | spec)
        self.serve(self.session, slots=8, plain_keys=True, follows_paths=True)
        self.keys = 0
        self.trigger()

    def limit(self, **limits):
        self.do(c.SetLimits(limits=replace(c.Limits(), **limits)))

    def fill_with_keys(self):
        while True:
            self.keys += 1
            about = {"tenant": "t", "key": f"key-{self.keys}", "session": self.session}
            if isinstance(self.do(c.BeginRecord(**about)), Rejected):
                return

    def pass_time(self, seconds):
        for _ in range(seconds):
            self.wait(1_000)

    def send(self, name, **placement):
        begun = self.begin(name, decorated=True, **placement)
        if not isinstance(begun, Rejected) and begun.outcome is BeginOutcome.NEW:
            self.do(c.CompleteRecord(tenant="t", key=self.key(name), session=self.session, attempt=begun.attempt))
        return begun

    def checkpoint(self, size):
        return self.do(c.CheckpointRun(**self.holder, state=bytes(size)))

    def page(self, size):
        return self.do(c.SaveStep(**self.holder, key="page", result=bytes(size), journal_page=1))

    def ask(self, size):
        self.fail(actions=(c.ActionRequest("a", "refund", "x" * size),))

    def misses_due_time(self, name):
        job = self.machine.job("t", name)
        due_ms = EPOCH_MS + self.now_ms + 1
        at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": due_ms, "due": (c.Due(due_ms),)}
        self.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name=name, next_due_ms=0, **at),)))
        return self.machine.job("t", name).missed > job.missed


# For each way to meet a full store: the store's name, and the write.
WRITES = {
    "effect": ("effects", lambda store: store.send("a")),
    "plain effect": ("effects", lambda store: store.begin("a")),
    "job scope": ("effects", lambda store: store.send("a", job_scope=True, key_definition="k")),
    "step": ("steps", lambda store: store.step("a", bytes(SIZE))),
    "page": ("steps", lambda store: store.page(SIZE)),
    "checkpoint": ("job_data", lambda store: store.checkpoint(SIZE)),
    "request": ("job_data", lambda store: store.ask(SIZE)),
}


def crowded(level=11, **spec):
    """Return a store whose first run finds every limit exceeded by other work, even with the overdraft."""
    store = Store(level, **spec)
    first = store.created
    store.define("other")
    store.serve(store.session, jobs=("j", "other"), slots=8, plain_keys=True, follows_paths=True)
    other = store.do(c.TriggerJob(tenant="t", name="other", **WHO))
    run = store.machine.run(store.machine.occurrence("t", "other", other.due_ms, other.sequence).run)
    holder = {"tenant": "t", "session": run.session, "run": run.run, "token": run.token}
    store.do(c.SaveStep(**holder, key="a", result=bytes(4 * SIZE)))
    store.do(c.CheckpointRun(**holder, state=bytes(4 * SIZE)))
    store.limit(records_max=4)
    store.fill_with_keys()
    store.limit(records_max=2, step_bytes_max=2 * SIZE, job_bytes_max=2 * SIZE)
    store.created = first
    return store


def rejected(store, write):
    write(store)
    if store.row and store.row.run:
        store.fail()
    return store


@pytest.mark.parametrize(("name", "write"), WRITES.values(), ids=WRITES)
def test_rejected_write_waits_without_an_attempt(name, write):
    store = rejected(crowded(), write)
    store.pass_time(4)
    assert store.outcome == (State.RETRYING, f"no_space: {name}", False)
    assert (store.row.attempt, store.row.attempts_counted) == (1, 0)
    assert store.machine.waits_for(store.row).cause is WaitCause.SPACE

    store.limit()
    store.pass_time(3)
    assert (store.row.state, store.row.attempt) == (State.RUNNING, 2)
    assert not isinstance(write(store), Rejected)
    if name != "job_data" or store.row.run:
        store.complete()
        assert store.outcome == (State.SUCCEEDED, "", False)
    else:
        assert store.row.awaits_actions


@pytest.mark.parametrize("write", [write for _, write in WRITES.values()], ids=WRITES)
def test_level_10_fails_the_occurrence(write):
    assert rejected(crowded(10), write).machine.job("t", "j").failed == 1


@pytest.mark.parametrize(("name", "write"), WRITES.values(), ids=WRITES)
def test_write_that_can_never_fit_is_held(name, write):
    store = Store()
    store.limit(record_bytes_max=1_000, step_bytes_max=SIZE // 2, job_bytes_max=SIZE // 2)
    assert rejected(store, write).outcome == (State.UNKNOWN, f"no_space: {name}", True)
    store.limit()
    store.resume()
    assert not isinstance(write(store), Rejected)


def test_step_that_never_fits_keeps_ordinary_attempts():
    store = Store(limits={"step_bytes_max": 1_000}, retry=Retry(attempts_max=2))
    assert rejected(store, WRITES["step"][1]).outcome == (State.RETRYING, "", False)


@pytest.mark.parametrize("way", ["effect", "checkpoint", "step", "page"])
@pytest.mark.parametrize("succeeds", [True, False])
def test_caught_rejection_is_no_outcome(way, succeeds):
    store = crowded()
    assert isinstance(WRITES[way][1](store), Rejected)
    store.complete() if succeeds else store.fail(retryable=False)
    own_outcome = State.SUCCEEDED if succeeds else State.FAILED
    assert store.row.state is (own_outcome if way in ("step", "page") else State.RETRYING)


def test_rejected_effect_outweighs_rejected_steps():
    store = crowded()
    for way in ("step", "effect", "page"):
        WRITES[way][1](store)
    store.complete()
    assert store.row.reason == "no_space: effects"


def test_rejected_loan_waits():
    store = Store()
    pay = WRITES["job scope"][1]
    pay(store)
    store.complete()
    store.trigger()
    store.limit(record_bytes_max=100_000)
    store.fill_with_keys()
    store.limit(record_bytes_max=50_000)
    assert pay(store).reason is Reason.RECORDS_FULL
    store.complete()
    assert store.outcome == (State.RETRYING, "no_space: effects", False)
    store.limit()
    store.pass_time(1)
    assert pay(store).outcome is BeginOutcome.COMPLETED


@pytest.mark.parametrize(
    ("is_full", "error", "state"),
    [(True, REJECTION, State.RETRYING), (True, "ValueError", State.FAILED), (False, REJECTION, State.FAILED)],
)
def test_rejected_key_needs_error_and_full_store(is_full, error, state):
    store = Store(limits={"records_max": 8})
    if is_full:
        store.fill_with_keys()
    store.do(c.FailRun(**store.holder, error=error, retryable=True))
    store.pass_time(3)  # The eighth that is left to effects is of no use to a key.
    assert (store.row.state, store.row.attempt) == (state, 1)


def test_at_most_once_is_held():
    store = crowded(delivery=Delivery.AT_MOST_ONCE, on_holder_loss=HolderLoss.HOLD_FOR_PERSON)
    assert rejected(store, WRITES["effect"][1]).outcome == (State.UNKNOWN, "no_space: effects", True)


def test_endless_wait_is_held(monkeypatch):
    monkeypatch.setattr(space_waits, "WAIT_MAX_MS", 2_000)
    store = rejected(crowded(), WRITES["effect"][1])
    store.pass_time(3)
    assert store.outcome == (State.UNKNOWN, "no_space: effects", True)


@pytest.mark.parametrize("is_waiting", [False, True])
def test_kill_cancels_despite_a_shortage(is_waiting):
    store = crowded()
    store.send("a")
    if is_waiting:
        store.fail()
    store.switch(c.SwitchMode.KILL)
    if not is_waiting:
        store.complete()
    assert store.row.state is State.CANCELLED


@pytest.mark.parametrize("is_quota", [False, True])
@pytest.mark.parametrize("kind", ["step_bytes", "job_bytes"])
def test_runs_that_fill_a_store_finish_oldest_first(kind, is_quota):
    store = Store(**TOGETHER)
    created = [store.created, store.trigger(), store.trigger()]
    most = 128_000 if kind == "step_bytes" else 98_000
    if is_quota:
        store.do(c.SetQuotas(tenant="t", most=((kind, most),), **WHO))
    else:
        store.limit(**{f"{kind}_max": most})

    def write(number):
        if kind == "job_bytes":
            return store.checkpoint(32_000 + 8_000 * number)
        return store.step(f"s{number}", bytes(8_000 if number else 32_000))

    for store.created in created:
        assert not isinstance(write(0), Rejected)
    for store.created in reversed(created):
        assert isinstance(write(1), Rejected)
        store.fail()

    store.pass_time(2)
    states = []
    for store.created in created:
        states.append(store.row.state)
    assert states == [State.RUNNING, State.RETRYING, State.RETRYING]
    for store.created in created:
        assert not isinstance(write(1), Rejected)
        store.complete()
        assert (store.row.state, store.row.attempt) == (State.SUCCEEDED, 2)
        store.pass_time(2)


def test_effects_of_unfinished_runs_leave_the_oldest_a_way():
    store = Store(limits={"records_max": 8}, **TOGETHER)
    created = [store.created, store.trigger()]
    for store.created in created:
        for name in "abcd":
            store.send(name)
    for store.created in reversed(created):
        assert store.send("e").reason is Reason.RECORDS_FULL
        store.fail()
    store.pass_time(2)
    assert store.send("e").outcome is BeginOutcome.NEW
    assert store.send("f").reason is Reason.RECORDS_FULL


def test_paused_job_does_not_keep_the_overdraft():
    store = Store(limits={"records_max": 8})
    store.define("other", retry=ONE_ATTEMPT)
    store.serve(store.session, jobs=("j", "other"), slots=8, plain_keys=True, follows_paths=True)
    other = store.do(c.TriggerJob(tenant="t", name="other", **WHO))
    store.fill_with_keys()
    store.send("a")
    rejected(store, lambda _: store.send("b"))
    store.switch(c.SwitchMode.PAUSE)
    row = store.machine.occurrence("t", "other", other.due_ms, other.sequence)
    key = f"{store.machine.idempotency_key(row)}-a"
    assert isinstance(store.do(c.BeginRecord(tenant="t", key=key, session=store.session)), Rejected)
    token = store.machine.run(row.run).token
    store.do(c.CompleteRun(tenant="t", session=store.session, run=row.run, token=token))
    store.pass_time(2)
    row = store.machine.occurrence("t", "other", other.due_ms, other.sequence)
    assert (row.state, row.attempt) == (State.RUNNING, 2)


def is_result_kept(store, name, size):
    about = {"tenant": "t", "key": store.key(name), "session": store.session, "attempt": 1}
    return not isinstance(store.do(c.CompleteRecord(**about, result=bytes(size))), Rejected)


@pytest.mark.parametrize(
    ("level", "limit"), [(11, "record_bytes_max"), (11, "record_disk_bytes_max"), (10, "record_bytes_max")]
)
def test_large_result_of_effect_exceeds_a_full_store(level, limit):
    store = Store(level, limits={limit: 100_000})
    store.begin("a", decorated=True)
    store.fill_with_keys()
    store.begin("b", decorated=True)
    assert is_result_kept(store, "a", 4 * SIZE) == (level == 11)


def test_results_of_begun_effects_take_at_most_an_eighth_of_the_memory():
    store = Store(limits={"live_record_bytes_max": 2 * SIZE, "memory_bytes_max": 8 * 10 * SIZE})
    names = [str(number) for number in range(15)]
    for name in names:
        store.begin(name, decorated=True)
    assert [is_result_kept(store, name, SIZE) for name in names] == [True] * 11 + [False] * 4
    assert store.begin("next", decorated=True).reason is Reason.RECORDS_FULL


SMALL_MEMORY = {"live_records_max": 40, "live_record_bytes_max": 4 * SIZE, "memory_bytes_max": 8 * 60 * SIZE}


def send_large(store, name, size=SIZE):
    """Return whether an effect could begin. Its result must then be kept."""
    begun = store.begin(name, decorated=True)
    assert isinstance(begun, Rejected) or begun.outcome is not BeginOutcome.NEW or is_result_kept(store, name, size)
    return not isinstance(begun, Rejected)


@pytest.mark.parametrize(("size", "count"), [(SIZE, 32), (10, 75)], ids=["large results", "many effects"])
def test_run_that_outgrows_the_memory_is_held_and_stops_no_other_work(size, count):
    store = Store(limits=SMALL_MEMORY | {"live_records_max": 100})
    assert sum(send_large(store, str(number), size) for number in range(100)) == count
    store.fail()
    assert (store.row.held, store.row.reason) == (True, "no_space: effects")
    assert all(each.used < each.limit for each in store.machine.fullness(0))
    assert store.do(c.BeginRecord(tenant="t", key="plain", session=store.session)).outcome is BeginOutcome.NEW
    store.define("other")
    store.serve(store.session, jobs=("j", "other"), slots=8, plain_keys=True, follows_paths=True)
    other = store.do(c.TriggerJob(tenant="t", name="other", key="trigger/other/0", **WHO))
    key = f"{store.machine.idempotency_key(store.machine.occurrence('t', 'other', other.due_ms, other.sequence))}-a"
    assert store.do(c.BeginRecord(tenant="t", key=key, session=store.session)).outcome is BeginOutcome.NEW


def test_runs_whose_large_results_fill_the_memory_all_finish():
    store = Store(limits=SMALL_MEMORY, **TOGETHER)
    runs = [store.created, *(store.trigger() for _ in range(7))]
    for store.created in runs:
        assert store.begin("first", decorated=True).outcome is BeginOutcome.NEW
    for store.created in runs:
        assert is_result_kept(store, "first", 5 * SIZE)
    waited = 0
    for _ in range(30):
        for store.created in runs:
            if store.row.run and send_large(store, "first") and send_large(store, "second"):
                store.do(c.CompleteRun(**store.holder))
            elif store.row.run:
                store.fail()
                waited += 1
        store.pass_time(5)
    assert waited >= len(runs) and store.machine.job("t", "j").succeeded == len(runs)


def test_failed_due_times_with_keyed_effects_leave_memory_for_new_keys():
    store = Store(limits={"live_records_max": 40}, **TOGETHER)
    for _ in range(30):
        store.pass_time(1)
        store.created = SimpleNamespace(due_ms=EPOCH_MS + store.now_ms + 1, sequence=0)
        assert not store.misses_due_time("j")
        assert all(store.send(name, key_definition="item").outcome is BeginOutcome.NEW for name in "ab")
        store.fail()
    assert store.machine.job("t", "j").failed == 30
    assert store.do(c.BeginRecord(tenant="t", key="plain", session=store.session)).outcome is BeginOutcome.NEW


def test_large_result_of_run_is_stored():
    store = crowded()
    store.do(c.CompleteRun(**store.holder, result=bytes(4 * SIZE)))
    assert (store.row.reason, len(store.row.result)) == ("", 4 * SIZE)
    assert store.machine.counts()["job_bytes"] < 5 * SIZE


@pytest.mark.parametrize("limit", ["records_max", "live_records_max", "record_disk_bytes_max"])
def test_triggers_and_backfills_are_rejected_with_keys(limit):
    store = Store(limits={limit: 100_000 if "bytes" in limit else 8})
    backfill = c.BackfillJob(tenant="t", name="j", revision=store.machine.job("t", "j").revision, due_ms=(1,), **WHO)
    store.fill_with_keys()
    assert store.send("a").outcome is BeginOutcome.NEW
    assert store.trigger().reason is store.do(backfill).reason is Reason.RECORDS_FULL
    store.limit()
    assert not isinstance(store.trigger(), Rejected) and not isinstance(store.do(backfill), Rejected)


def test_quota_of_records_rejects_no_trigger():
    store = Store()
    store.do(c.SetQuotas(tenant="t", most=(("records", 1),), **WHO))
    store.fill_with_keys()
    assert not isinstance(store.trigger(), Rejected)


@pytest.mark.parametrize("level", [10, 11])
@pytest.mark.parametrize("limits", [{"occurrences_max": 16}, {"job_bytes_max": 16_000}])
def test_queue_of_triggers_misses_no_due_time(level, limits):
    store = Store(level, limits)
    store.define("hourly", overlap=Overlap.BUFFER_ALL, buffer_max=100)
    while not isinstance(store.trigger(payload=bytes(1_000)), Rejected):
        pass
    store.limit(**{name: value - 1_000 * (value > 1_000) for name, value in limits.items()})
    assert [store.misses_due_time("hourly") for _ in "ab"] == [level == 10] * 2
    assert store.machine.count_unfinished("t", "hourly") == (0 if level == 10 else 2, 0)


def test_due_times_beyond_the_overdraft_are_bounded():
    store = Store(limits={"occurrences_max": 1})
    store.define("hourly", overlap=Overlap.BUFFER_ALL, buffer_max=100)
    assert [store.misses_due_time("hourly") for _ in "ab"] == [False, True]
