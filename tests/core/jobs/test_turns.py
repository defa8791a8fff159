"""The jobs of one budget share a turn, so that one customer's backlog does not delay another."""

from __future__ import annotations

import random
from statistics import median

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.specification import JobSpec, Overlap, Schedule, ScheduleKind
from sidecar.core.jobs.turns import Turns
from sidecar.core.kernel.levels import LEVEL
from tests.core.derived import check_derived
from tests.core.extensions.budget_helpers import budget
from tests.core.job_world import EPOCH_MS, WHO, World
from tests.core.jobs.fleet import Fleet
from tests.support.call_counts import count_lines

MANUAL = Schedule(kind=ScheduleKind.MANUAL)
SPEC = JobSpec(
    owner="a",
    runbook_url="https://a.example",
    schedule=MANUAL,
    overlap=Overlap.ALLOW,
    concurrent_max=9,
    estimated_cost_micros=1,
)


class Customers(World):
    """Jobs named ``task:a1``, whose budget is the first letter after the colon. ``-`` means none.

    One slot serves ``task:*``. It stays closed until ``finish`` is first called.
    """

    def __init__(self, names="", level=LEVEL, limits=None):
        super().__init__(limits, level=level)
        self.is_open = False
        self.queue(names)

    def queue(self, names, handler="task", **options):
        for name in names.split():
            job = f"{handler}:{name}"
            if self.machine.job("t", job) is None:
                self.edit(job, **{"budget": name[0].strip("-"), **options})
            self.do(c.TriggerJob(tenant="t", name=job, payload=b"x", **WHO))

    def edit(self, job, **options):
        spec = replace(SPEC, **options)
        if spec.budget and ("t", spec.budget) not in self.machine.budgets.table:
            self.do(budget(spec.budget, 1_000))
        self.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name=job, spec=spec),), actor="ann"))

    def open(self, slots=1):
        self.is_open = True
        self.serve(self.session, jobs=("task:*",), slots=slots, plain_keys=True)

    def holder_at(self, session=None):
        run = self.machine.session_runs(session or self.session)[0]
        return run.job.partition(":")[2], {"tenant": "t", "session": run.session, "run": run.run, "token": run.token}

    def finish(self, count=1, session=None):
        if not self.is_open:
            self.open()
        order = []
        for _ in range(count):
            name, holder = self.holder_at(session)
            self.do(c.CompleteRun(**holder))
            order.append(name)
        return " ".join(order)


class Unchecked(Customers):
    """Customers without twins, for large numbers."""

    step_ms = 10

    def do(self, command, by=None, key=None):
        self.now_ms += self.step_ms
        return self.machine.apply(c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), c.Request(command=command))[0]


def many(letter, count):
    return " ".join(f"{letter}{number}" for number in range(count))


@pytest.mark.parametrize(("level", "order"), [(9, "a0 a1 a2 b0 b1 c0"), (10, "a0 b0 c0 a1 b1 a2")])
@pytest.mark.parametrize("slots", [1, 9])
def test_budgets_alternate(level, order, slots):
    world = Customers("a0 a1 a2 b0 b1 c0", level)
    world.open(slots)
    assert world.finish(6) == order


@pytest.mark.parametrize("backlog", [10, 300])
def test_newcomer_starts_within_two_starts(backlog):
    world = Unchecked(many("a", backlog))
    world.finish(3)
    world.queue("b0")
    assert world.finish(4) == "a3 a4 b0 a5"  # The first was running already.


def test_turn_spans_queues():
    world = Customers("a0")
    world.queue("a1", limits=("x",))
    world.queue("a2", limits=("y",))
    world.queue("b0")
    world.open(slots=9)
    assert world.finish(4) == "a0 b0 a1 a2"


def test_polling_session_follows_turns():
    world = Customers("a0 a1 b0")
    for _ in range(3):
        world.do(c.ClaimRun(tenant="t", session=world.session, jobs=("task:*",)))
    assert [run.job for run in world.machine.runs("t", "", 0, 9)] == ["task:a0", "task:b0", "task:a1"]


def test_priority_precedes_turns():
    world = Customers("b0 a0")
    world.queue("a1 a2", priority=1)
    assert world.finish(4) == "a1 a2 b0 a0"


def test_jobs_of_one_budget_alternate_across_queues():
    world = Customers("a0 a0 a0")
    world.queue("a1 a1", limits=("x",))
    assert world.finish(5) == "a0 a1 a0 a1 a0"


def test_each_job_without_budget_has_its_own_turn():
    assert Customers("a0 a1 -0 -0 -1").finish(5) == "a0 -0 -1 a1 -0"


def test_budgets_with_one_parent_have_their_own_turns():
    world = Customers()
    world.do(budget("all"))
    for name in "ab":
        world.do(budget(name, parent="all"))
    world.queue("a0 a1 b0")
    assert world.finish(3) == "a0 b0 a1"


@pytest.mark.parametrize("busy_starts", [1, 7, 16])
def test_busy_jobs_elsewhere_starve_no_job_of_their_budget(busy_starts):
    world = Unchecked()
    elsewhere = world.join()
    world.serve(elsewhere, jobs=("sync:*",), plain_keys=True)
    world.queue("a1 a2 a3 " * 40, handler="sync")
    world.queue("b0 " * 20 + "a0")
    order = []
    for _ in range(6):
        world.finish(busy_starts, elsewhere)
        order.append(world.finish())
    assert "a0" in order


def test_backlog_keeps_its_turn_beside_a_busy_job_elsewhere():
    world = Unchecked(many("a", 20) + " " + many("b", 20))
    elsewhere = world.join()
    world.serve(elsewhere, jobs=("sync:*",), plain_keys=True)
    letters = ""
    for _ in range(20):
        letters += world.finish()[0]
        world.queue("a0", handler="sync")
        world.finish(1, elsewhere)
    assert "aa" not in letters and "bbb" not in letters


def test_turns_stay_small_and_never_move_forward():
    rng = random.Random(0)
    turns = Turns((), ())
    watched = [(at_ms, 0) for at_ms in range(0, 2_000, 250)]
    before = watched
    for now_ms in range(1, 2_000):
        queued = (now_ms - rng.choice((0, 0, 0, 5, rng.randrange(now_ms))), 0)
        turns.record_start(("t", "a"), queued, (now_ms, now_ms))
        after = [turns.turn_of(("t", "a"), each) for each in watched]
        assert all(old <= new for old, new in zip(before, after, strict=True))
        assert turns.turn_of(("t", "a"), queued) == (now_ms, now_ms)
        assert len(turns.table["t", "a"]) <= now_ms.bit_length()
        before = after


def test_waiting_job_moves_to_its_new_budget():
    world = Customers("a0 a1 a2 b0")
    world.open()
    world.edit("task:a2", budget="c")
    assert world.finish(4) == "a0 a2 b0 a1"


def test_budget_that_is_created_later_takes_turns():
    world = Customers("b0 b1 b2")
    for name in ("task:a0", "task:a1"):
        world.define(name, budget="a", estimated_cost_micros=1)
        world.do(c.TriggerJob(tenant="t", name=name, **WHO))
    assert world.finish() == "b0"
    world.do(budget("a"))
    assert world.finish(4) == "b1 a0 b2 a1"


def test_turn_is_deleted_with_the_last_job():
    world = Customers("a0 a1 b0")
    world.finish(3)
    table = world.machine._jobs.turns.table
    world.delete(name="task:a0")
    assert list(table) == [("t", "a"), ("t", "b")]
    world.delete(name="task:a1")
    world.edit("task:b0", budget="b", priority=1)
    assert list(table) == [("t", "b")]
    world.edit("task:b0")
    assert not table


def test_paused_job_blocks_no_other_of_its_budget():
    world = Customers("a0 a1 a2 b0 b1")
    switch = world.do(c.SetSwitch(mode=c.SwitchMode.PAUSE, tenant="t", job="task:a0", **WHO)).switch
    assert world.finish() == "a1"
    world.clear(switch)
    assert world.finish(4) == "b0 a0 b1 a2"


def test_deferred_run_uses_its_turn():
    world = Customers("a0 a1 b0")
    world.open()
    world.do(c.FailRun(**world.holder_at()[1], error="later", retryable=True, not_now=True, retry_after_ms=50))
    world.wait(60_000)
    assert world.finish(3) == "b0 a1 a0"


def test_work_behind_a_backoff_keeps_its_turn():
    fleet = Fleet(LEVEL).sicken()
    for name in ("ja0", "ja1", "jb0", "other"):
        letter = "b" if name == "jb0" else "a"
        fleet.do(budget(letter))
        fleet.define(name, **fleet.spec, budget=letter)
        fleet.add(name)
    assert [run.job for run in fleet.runs()] == ["other"] and fleet.machine._workers.assignment.side_queues
    order = []
    for _ in range(3):
        check_derived(fleet.machine)
        fleet.end(fleet.good, succeeds=True)
        order.append(fleet.runs(fleet.good)[0].job)
    assert order == ["ja0", "jb0", "ja1"]


def test_turns_start_with_the_upgrade():
    world = Customers("a0 a1 a2 a3 b0", level=9)
    assert world.finish() == "a0" and not world.machine._jobs.turns.table
    world.upgrade(10)
    assert world.finish(4) == "a1 a2 b0 a3"


def test_restore_keeps_turns():
    world = Customers("a0 a1 b0")
    world.open()
    before = dict(world.machine._jobs.turns.table)
    world.restore()
    assert before and world.machine._jobs.turns.table == before


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 4))])
def test_order_survives_restarts_and_reads(seed):
    """Only the live machine is read, and its twin is rebuilt from a snapshot after each command."""
    rng = random.Random(seed)
    world = Customers(limits=c.Limits(starts_per_second_max=rng.choice((2, 1_000))))
    world.open()
    world.serve(world.join(), jobs=("task:a*", "task:b1"), plain_keys=True)
    world.do(c.SetSharedLimit(tenant="t", name="x", actor="ann", runs_max=1))
    for _ in range(150 if seed else 30):
        name = rng.choice("aab-") + rng.choice("012")
        options = {"priority": rng.choice((0, 0, 0, 1)), "limits": rng.choice(((), (), ("x",)))}
        runs = world.machine.runs("t", "", 0, 9)
        if (dice := rng.random()) < 0.1:
            world.edit(f"task:{name}", budget=rng.choice(("", "a", "b", "c")), **options)
        elif dice < 0.6 or not runs:
            world.queue(name, **options)
        else:
            holder = world.holder_at(rng.choice(runs).session)[1]
            world.do(c.CompleteRun(**holder) if dice < 0.85 else c.FailRun(**holder, error="no", retryable=True))
        for row in world.machine.occurrences("t", f"task:{name}", None, 9):
            world.machine.ahead_of(row)
        world.now_ms += rng.choice((0, 400))
    check_derived(world.machine)


def test_rebuilt_queue_keeps_its_order():
    world = Unchecked("b0 a0 a1 -0 b1")
    world.open()
    world.queue("a1 " * 300)
    (queue,) = world.machine._workers.assignment.groups.serving("t", "task:a1")[0].queues.values()
    assert len(queue._budgets["a"]) < 100
    assert world.finish(5) == "b0 a0 -0 b1 a1"


def count_lines_of_starts(budgets, jobs):
    world = Unchecked(limits=c.Limits(jobs_max=30_000))
    world.open()
    for number in range(jobs):
        world.queue(str(number), budget=f"b{number % budgets}")
    world.finish(20)
    return count_lines(lambda: world.finish(50), "sidecar/core")


@pytest.mark.slow
def test_work_per_start_grows_with_neither_budgets_nor_jobs():
    costs = [count_lines_of_starts(*size) for size in ((10, 100), (10, 2_000), (10_000, 10_000))]
    assert max(costs) <= 1.02 * min(costs), costs


def measure_edits(level, imported):
    """Return how long the edits of other customers take to start, with the recipe's delay of 30 seconds.

    Four slots each take half a second for a document.
    """
    world = Unchecked(level=level)
    world.step_ms = 0
    world.open(slots=4)
    due = {}
    waits_ms = []
    for tick in range(400):
        edited = [f"a{number}" for number in range(imported)] if tick == 0 else []
        if tick % 5 == 0 and tick < 100:
            edited.append(f"{'bcde'[tick % 4]}{tick}")
        for name in edited:
            at_ms = EPOCH_MS + world.now_ms + 30_000
            world.edit(f"task:{name}", budget=name[0], schedule=Schedule(kind=ScheduleKind.ONCE, at_ms=at_ms))
            due.setdefault(at_ms, []).append(f"task:{name}")
        world.now_ms += 500
        for run in world.machine.runs("t", "", 0, 9):
            if not run.job.startswith("task:a"):
                waits_ms.append(EPOCH_MS + run.started_ms - run.due_ms + 30_000)
            world.do(c.CompleteRun(tenant="t", session=run.session, run=run.run, token=run.token))
        at_ms = EPOCH_MS + world.now_ms
        for name in due.pop(at_ms, ()):
            at = {"revision": 1, "settled_ms": world.machine.job("t", name).settled_ms, "through_ms": at_ms}
            settlement = c.Settlement(tenant="t", name=name, next_due_ms=0, due=(c.Due(at_ms),), **at)
            world.do(c.SettleDue(settlements=(settlement,)))
    return waits_ms


@pytest.mark.slow
def test_import_hardly_delays_the_edits_of_others():
    quiet, importing = measure_edits(LEVEL, 0), measure_edits(LEVEL, 5_000)
    assert len(quiet) == len(importing) == 20
    assert max(importing) <= median(quiet) + 1_000 <= 2 * median(quiet)
    assert not measure_edits(9, 5_000)  # Without turns, none has started after 200 seconds.
