"""No command's work grows with the number of waiting groups."""

import pytest

from sidecar.core import commands as c
from sidecar.core.coordination.restored import Restored
from sidecar.core.jobs.specification import Schedule, ScheduleKind
from sidecar.core.kernel.costs import MICROS, Cost
from tests.core.extensions.budget_helpers import budget
from tests.core.job_world import EPOCH_MS
from tests.core.jobs.group_world import KILL, PAUSE, Tickets
from tests.support.call_counts import count_lines

SPEC = {"budget": "team", "estimated_cost_micros": 1_000, "schedule": Schedule(kind=ScheduleKind.CRON, cron="@hourly")}


class Backlog(Tickets):
    """Each group has one waiting trigger. Nothing is checked, so that thousands are quick."""

    def __init__(self, count, has_groups=True):
        super().__init__(slots=1, limits=c.Limits(starts_per_second_max=100_000), **SPEC)
        self.do(budget("team"))
        for number in range(count):
            self.trigger(payload=b"event", group=f"g{number}" if has_groups else "")

    def do(self, command, by=None, key=None):
        self.now_ms += 1
        return self.machine.apply(c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), c.Request(command=command))[0]

    @property
    def holder(self):
        (run,) = self.machine.runs_of_job("t", "j")
        return {"tenant": "t", "session": run.session, "run": run.run, "token": run.token}

    def complete(self, micros=0):
        self.do(c.CompleteRun(**self.holder, spent=Cost(micros)))

    def defer_all(self):
        while self.machine.runs_of_job("t", "j"):
            self.defer()

    def edit_and_inspect(self):
        self.define(priority=1, **SPEC)
        self.machine.crashing(self.machine.job("t", "j"))
        self.machine.first_waiting("t", "j")
        self.machine._workers.assignment._urgent_ms(("t", "j"))

    def spend_and_renew(self):
        self.complete(MICROS)
        self.do(budget("team", 100))

    def stop_and_resume(self, mode):
        self.clear(self.switch(mode))
        self.wait(25)

    def kill_all(self):
        self.switch(KILL)
        while self.machine.has_sweep("t", "j"):
            self.wait(25)

    def start_restored(self):
        self.machine.mark_restored(Restored("ann", "restored"))
        self.wait(25)


CASES = {
    "start": (None, Backlog.complete),
    "due time": (None, Backlog.become_due),
    "deferred": (Backlog.defer_all, Backlog.edit_and_inspect),
    "budget": (None, Backlog.spend_and_renew),
    "pause": (None, lambda world: world.stop_and_resume(PAUSE)),
    "kill": (None, lambda world: world.stop_and_resume(KILL)),
    "restore": (None, Backlog.start_restored),
    "restore of holds": (Backlog.kill_all, Backlog.start_restored),
}


@pytest.mark.parametrize(
    ("case", "has_groups"), [*((case, True) for case in CASES), ("budget", False), ("restore", False)]
)
def test_work_does_not_grow_with_the_backlog(case, has_groups, monkeypatch):
    monkeypatch.setattr("sidecar.core.jobs.sweeps.ROWS_PER_SLICE", 20)
    prepare, act = CASES[case]

    def measure(count):
        world = Backlog(count, has_groups)
        if prepare:
            prepare(world)
        return count_lines(lambda: act(world), "sidecar/core")

    assert measure(1_060) - measure(60) < 500, "a scan would run at least one line for each added trigger"
