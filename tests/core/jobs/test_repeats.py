"""Work that may have run starts again only if an operator asks for it, whichever command would start it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.repeats import SPANS_MAX, merged
from sidecar.core.jobs.specification import Delivery, HolderLoss, Retry, Schedule, ScheduleKind
from sidecar.core.kernel import results
from sidecar.core.kernel.results import BeginOutcome
from tests.core.job_world import DAY_MS, EPOCH_MS, WHO, World
from tests.core.jobs.test_retries import cause

AT_MOST_ONCE = {"delivery": Delivery.AT_MOST_ONCE, "on_holder_loss": HolderLoss.SKIP, "retry": Retry(attempts_max=1)}


class History(World):
    """A world whose job keeps one occurrence of each outcome. The last occurrence that it created is ``row``."""

    def __init__(self, level=4, **spec):
        super().__init__(level=level, **{"history_count": 1, **spec})
        self.created = None

    def _command(self, due_ms, **flags):
        revision = self.machine.job("t", "j").revision
        return c.BackfillJob(tenant="t", name="j", revision=revision, due_ms=(due_ms,), **WHO, **flags)

    def obstacle(self, due_ms):
        """Return why a dry run leaves out the due time."""
        return self.machine.why_no_backfill(self.machine.job("t", "j"), due_ms, self._command(due_ms))

    def backfill(self, due_ms, **flags):
        ((_, sequence, why),) = self.do(self._command(due_ms, **flags)).due
        if sequence:
            self.created = results.OccurrenceCreated(due_ms=due_ms, sequence=sequence, revision=0)
        return why or "created"

    def succeed(self, *due):
        for due_ms in due:
            assert self.backfill(due_ms) == "created"
            self.complete()

    def next_due_ms(self):
        self.now_ms += 100
        return EPOCH_MS + self.now_ms

    def _settle(self, due_ms, **what):
        job = self.machine.job("t", "j")
        at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": due_ms, "next_due_ms": 0}
        self.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name="j", **at, **what),)))
        self.created = results.OccurrenceCreated(due_ms=due_ms, sequence=0, revision=0)
        return due_ms

    def schedule(self, due_ms=None):
        due_ms = due_ms or self.next_due_ms()
        return self._settle(due_ms, due=(c.Due(due_ms=due_ms, catch_up=False),))

    def miss(self, count):
        return self.miss_all([self.next_due_ms() for _ in range(count)])

    def miss_all(self, due):
        missed = c.Missed(first_due_ms=due[0], last_due_ms=due[-1], count=len(due), reason="misfire_skip")
        self._settle(due[-1], missed=(missed,))
        return due

    def push_out_successes(self):
        created = self.created
        self.schedule()
        self.complete()
        self.created = created

    def resolve_as_retry(self):
        where = {"tenant": "t", "job": "j", "due_ms": self.row.due_ms, "sequence": self.row.sequence}
        retry = c.OccurrenceResolution.RETRY
        return self.do(c.ResolveOccurrence(**where, attempt=self.row.attempt, resolution=retry, **WHO))

    def resume_fleet(self):
        self.clear(self.machine.effective_switch("t", "j").switch, tenant="")


# ---- forgotten due times ---------------------------------------------------------------------------------------------


@pytest.mark.gate
@pytest.mark.parametrize("outcome", ["complete", "fail"])
def test_backfill_leaves_out_runs_that_left_the_history(outcome):
    world = History(retry=Retry(attempts_max=1))
    due = []
    for _ in range(3):
        due.append(world.schedule())
        getattr(world, outcome)()
    kept = "succeeded" if outcome == "complete" else "created"
    assert [world.backfill(due_ms) for due_ms in due] == ["forgotten", "forgotten", kept]


def test_expired_history_is_forgotten():
    world = History(history_age_ms=DAY_MS)
    world.succeed(5_000)
    world.wait(DAY_MS)
    assert world.row is None and world.backfill(5_000) == "forgotten"


@pytest.mark.gate
def test_due_times_that_never_ran_need_no_flag():
    world = History()
    missed = world.miss(2) + world.miss(1)  # The second row pushes the first out of the history.
    for _ in range(SPANS_MAX + 3):
        world.push_out_successes()
    before_creation = [3_000, 1_000, 2_000]
    world.succeed(*missed, *before_creation)


@pytest.mark.gate
def test_old_failure_stays_retryable_among_forgotten_successes():
    world = History()
    for _ in range(SPANS_MAX):
        world.push_out_successes()
    world.schedule()
    world.fail(retryable=False)
    for _ in range(SPANS_MAX + 1):
        world.push_out_successes()
        world.wait(1_000)
    assert world.obstacle(world.row.due_ms + 1) == "forgotten"
    world.retry()
    assert world.row.state is State.RUNNING


def test_forgotten_backfill_blocks_retry_of_the_failure():
    world = History()
    due_ms = world.schedule()
    world.fail(retryable=False)
    failure = world.created
    world.succeed(due_ms)
    world.push_out_successes()
    world.created = failure
    assert cause(world.retry()) == "forgotten"
    assert world.backfill(due_ms) == "forgotten"


def test_missed_range_remembers_its_forgotten_backfills():
    world = History()
    due = world.miss(3)
    world.succeed(due[1])
    world.push_out_successes()
    assert [world.obstacle(due_ms) for due_ms in due] == ["", "forgotten", ""]


def test_flag_repeats_forgotten_work_once():
    world = History()
    world.succeed(5_000, 6_000)
    assert world.backfill(6_000, repeat_forgotten=True) == "succeeded"
    assert world.backfill(5_000, repeat_forgotten=True) == "created"
    world.fail(retryable=False)
    world.retry()
    world.complete()
    world.push_out_successes()
    assert world.backfill(5_000) == "forgotten"


def test_confirmation_ends_with_a_killed_backfill():
    world = History()
    world.succeed(5_000, 6_000)
    world.leave()
    world.backfill(5_000, repeat_forgotten=True)
    world.clear(world.switch(c.SwitchMode.KILL))
    assert (world.backfill(5_000), cause(world.retry())) == ("forgotten", "forgotten")


def test_recreated_job_inherits_forgotten_due_times():
    world = History(history_age_ms=DAY_MS)
    world.succeed(5_000, 6_000)
    world.delete()
    world.wait(31 * DAY_MS)
    world.define()
    world.define("other")
    assert [world.obstacle(due_ms) for due_ms in (5_000, 6_000, 7_000)] == ["forgotten", "forgotten", ""]
    other = c.BackfillJob(tenant="t", name="other", revision=1, due_ms=(5_000,), **WHO)
    assert world.do(other).due[0][2] == ""


@given(st.lists(st.integers(0, 200), max_size=40))
def test_merged_spans_never_lose_a_due_time(due):
    spans = ()
    for due_ms in due:
        spans = merged((*spans, (due_ms, due_ms)))
    assert len(spans) <= SPANS_MAX
    assert all(any(first <= due_ms <= last for first, last in spans) for due_ms in due)


# ---- the other checks of a retry -------------------------------------------------------------------------------------


def test_at_most_once_backfill_needs_its_own_flag():
    world = History(**AT_MOST_ONCE)
    due_ms = world.schedule()
    world.fail()
    assert world.backfill(due_ms, repeat_forgotten=True) == "at_most_once"
    assert world.backfill(due_ms, repeat_at_most_once=True) == "created"
    world.fail()
    assert (world.backfill(due_ms), cause(world.retry())) == ("at_most_once", "at_most_once")
    assert world.backfill(5_000) == "created"


def test_no_flag_backfills_past_a_doubt_or_hold():
    world = History(on_holder_loss=HolderLoss.HOLD_FOR_PERSON)
    flags = {"repeat_forgotten": True, "repeat_at_most_once": True}
    in_doubt = world.schedule()
    world.effect("ann", in_doubt=True)
    world.complete()
    lost = world.schedule()
    world.wait(DAY_MS)
    assert [world.backfill(due_ms, **flags) for due_ms in (in_doubt, lost)] == ["effect_in_doubt", "held"]


def test_resolving_as_retry_is_rejected_after_a_backfill():
    world = History(on_holder_loss=HolderLoss.SKIP)
    due_ms = world.schedule()
    lost = world.created
    world.wait(DAY_MS)
    world.session = world.join()
    world.succeed(due_ms)
    world.created = lost
    assert cause(world.resolve_as_retry()) == "superseded"


def test_settled_doubt_does_not_continue_beside_a_backfill():
    world = History(level=3)
    due_ms = world.schedule()
    held = world.created
    world.effect("ann", in_doubt=True)
    world.complete()
    assert world.backfill(due_ms) == "created"
    world.upgrade(4)
    world.created = held
    world.settle("ann")
    assert world.outcome == (State.CANCELLED, "repeat", False)


def test_forgotten_hold_runs_once_given_up_and_backfilled():
    world = History()
    due_ms = world.schedule()
    world.fail(retryable=False)
    world.leave()
    world.backfill(due_ms)
    held = world.created
    world.restore()
    world.resume_fleet()
    world.session = world.join()
    world.schedule()
    world.fail(retryable=False)  # This pushes the first failure out of the history.
    world.created = held
    assert (cause(world.retry()), world.backfill(due_ms, repeat_forgotten=True)) == ("forgotten", "held")
    where = {"tenant": "t", "job": "j", "due_ms": due_ms, "sequence": held.sequence, "attempt": 0}
    world.do(c.ResolveOccurrence(**where, resolution=c.OccurrenceResolution.FAILED, **WHO))
    assert world.backfill(due_ms, repeat_forgotten=True) == "created"
    assert world.row.state is State.RUNNING


def test_scheduler_skips_a_due_time_that_was_backfilled():
    world = History()
    due_ms = world.next_due_ms()
    world.succeed(due_ms)
    world.schedule(due_ms)
    assert world.outcome == (State.SKIPPED, "repeat: succeeded", False)


@pytest.mark.parametrize("late", [False, True])
def test_scheduler_holds_a_forgotten_one_shot(late):
    due_ms = EPOCH_MS + 5_000
    world = History(schedule=Schedule(kind=ScheduleKind.ONCE, at_ms=due_ms))
    world.now_ms = 5_000
    world.succeed(due_ms, 1_000)
    if late:
        world.miss_all([due_ms])
    else:
        world.schedule(due_ms)
    assert world.outcome == (State.UNKNOWN, "repeat: forgotten", True)


# ---- restores --------------------------------------------------------------------------------------------------------


def test_backfill_before_a_restore_needs_flag_and_doubts_effects():
    world = History()
    world.restore()
    world.resume_fleet()
    assert world.backfill(5_000) == "restored"
    assert world.backfill(5_000, repeat_forgotten=True) == "created"
    assert world.begin("ann").outcome is BeginOutcome.UNKNOWN
    assert world.backfill(world.next_due_ms()) == "created"


def restored_trigger(**spec):
    world = History(**spec)
    world.leave()
    world.trigger()
    world.restore()
    assert world.outcome == (State.UNKNOWN, "restored", True)
    return world


@pytest.mark.gate
@pytest.mark.parametrize("flag", ["repeat_at_most_once", "nothing_since_backup"])
def test_restored_at_most_once_retry_needs_a_confirmation(flag):
    world = restored_trigger(**AT_MOST_ONCE)
    assert cause(world.retry()) == "at_most_once"
    assert isinstance(world.retry(**{flag: True}), results.Done)


@pytest.mark.gate
@pytest.mark.parametrize("vouched_for_first", [False, True])
def test_statement_about_one_backup_never_covers_another(vouched_for_first):
    world = restored_trigger()
    if vouched_for_first:
        world.retry(nothing_since_backup=True)
    world.restore()
    assert cause(world.retry(nothing_since_backup=True)) == "earlier_restore"
    world.retry()
    world.resume_fleet()
    assert world.begin("ann").outcome is BeginOutcome.UNKNOWN


def test_statement_covers_work_created_between_two_restores():
    world = restored_trigger()
    world.resume_fleet()
    world.trigger()
    world.restore()
    world.retry(nothing_since_backup=True)
    world.resume_fleet()
    assert world.begin("ann").outcome is BeginOutcome.NEW


def test_statement_before_any_restore_has_no_effect():
    world = History()
    world.trigger()
    world.fail(retryable=False)
    world.retry(nothing_since_backup=True)
    world.restore()
    world.retry()
    world.resume_fleet()
    assert world.begin("ann").outcome is BeginOutcome.UNKNOWN


def continue_after_restore(world, *effects):
    world.retry()
    world.resume_fleet()
    for name in effects:
        assert world.begin(name).outcome is BeginOutcome.UNKNOWN


@pytest.mark.gate
@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("first_answer", [c.Resolution.COMPLETED, c.Resolution.RETRY])
def test_stopped_before_ends_the_questions_at_any_time(first_answer, is_held):
    world = restored_trigger(level=5)
    continue_after_restore(world, "ann")
    world.complete()
    world.settle("ann", first_answer)
    assert world.begin("bob").outcome is BeginOutcome.UNKNOWN
    if is_held:
        world.complete()
    world.settle("bob", stopped_before=True)
    assert [world.begin(name).outcome for name in ("bob", "cat", "dan")] == [BeginOutcome.NEW] * 3


def test_stopped_before_leaves_parallel_doubts_open():
    world = restored_trigger(level=5)
    continue_after_restore(world, "ann", "bob")
    world.complete()
    world.settle("ann", stopped_before=True)
    assert world.row.held
    world.settle("bob", c.Resolution.COMPLETED)
    assert world.begin("cat").outcome is BeginOutcome.NEW


def test_stopped_before_needs_the_resolution_retry():
    world = restored_trigger(level=5)
    continue_after_restore(world, "ann")
    world.settle("ann", c.Resolution.COMPLETED, stopped_before=True)
    assert world.begin("bob").outcome is BeginOutcome.UNKNOWN


def test_each_restore_needs_its_own_stopped_before():
    world = restored_trigger(level=5)
    continue_after_restore(world, "ann")
    world.settle("ann", stopped_before=True)
    world.restore()
    continue_after_restore(world, "ann")
    world.settle("ann", stopped_before=True)
    assert world.begin("bob").outcome is BeginOutcome.NEW


def test_effect_running_in_the_backup_takes_stopped_before():
    world = History(level=5)
    world.trigger()
    world.begin("ann")
    world.restore()
    assert "restored from a backup" in world.machine.record("t", world.key("ann")).error
    world.settle("ann", stopped_before=True)
    continue_after_restore(world)
    assert [world.begin(name).outcome for name in ("ann", "bob")] == [BeginOutcome.NEW] * 2


# ---- history from level 3 --------------------------------------------------------------------------------------------


def test_level_3_history_counts_as_forgotten_without_proof():
    world = History(level=3)
    old = world.miss(2)
    world.succeed(old[0])
    gone = world.schedule()
    world.complete()
    failed = world.schedule()
    world.fail(retryable=False)
    failure = world.created
    world.push_out_successes()
    for level in (3, 4):
        world.upgrade(level)
        assert [world.obstacle(due_ms) for due_ms in (old[0], gone, failed)] == ["forgotten", "forgotten", ""]
    world.created = failure
    assert isinstance(world.retry(), results.Done)


def test_level_3_outage_can_be_backfilled_without_flag():
    world = History(level=3, history_count=2)
    for _ in range(3):
        world.push_out_successes()
    missed = world.miss(2)
    for level in (3, 4):
        world.upgrade(level)
        assert [world.obstacle(due_ms) for due_ms in missed] == ["", ""]
