"""One job's queued triggers run in the order of their arrival, as docs/guide/jobs.md promises."""

from __future__ import annotations

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.jobs.specification import Overlap
from sidecar.core.kernel.costs import MICROS, Cost
from sidecar.core.kernel.levels import LEVEL
from tests.core.extensions.budget_helpers import budget
from tests.core.job_world import World

HOUR_MS = 3_600_000


class Queue(World):
    """A job with the triggers a, b and c, of which a is running. Its worker has a slot for each."""

    def __init__(self, **spec):
        super().__init__(level=LEVEL, budget="team", estimated_cost_micros=1_000, **spec)
        self.do(budget("team"))
        self.open_slots()
        self.triggers = {name: self.trigger(payload=name.encode()) for name in "abc"}
        self.created = self.triggers["a"]

    def open_slots(self):
        self.serve(self.session, slots=3, plain_keys=True, follows_paths=True)

    def running(self):
        rows = {name: self.machine.occurrence("t", "j", at.due_ms, at.sequence) for name, at in self.triggers.items()}
        return "".join(name for name, row in rows.items() if row.state is OccurrenceState.RUNNING)

    def finish(self):
        """Complete each run as it starts, and return their order."""
        order = ""
        for _ in range(6):
            self.wait(20_000)
            if name := self.running():
                self.created = self.triggers[name]
                self.complete()
                order += name
        return order

    def replace_worker(self):
        self.leave()
        self.session = self.join()
        self.open_slots()

    def pause_and_fail(self):
        switch = self.switch(c.SwitchMode.PAUSE)
        self.fail()
        self.wait(5_000)
        self.clear(switch)

    def run_out_of_budget(self):
        """The remaining budget would suffice for b, but not for the next call of a."""
        self.fail(not_now=True, spent=Cost(MICROS // 2), needed=Cost(MICROS * 3 // 4))
        self.wait(60_000)
        assert not self.running()
        self.wait(HOUR_MS)
        self.replace_worker()


@pytest.mark.parametrize(
    "disturb",
    [
        pytest.param(lambda queue: None, id="nothing"),
        pytest.param(Queue.fail, id="retry"),
        pytest.param(lambda queue: queue.fail(not_now=True, retry_after_ms=30_000), id="deferral"),
        pytest.param(Queue.replace_worker, id="crash"),
        pytest.param(Queue.pause_and_fail, id="pause"),
        pytest.param(Queue.run_out_of_budget, id="budget"),
    ],
)
def test_unfinished_trigger_is_not_overtaken(disturb):
    queue = Queue()
    disturb(queue)
    assert queue.finish() == "abc"


def test_triggers_keep_their_order_through_an_exhausted_budget():
    queue = Queue()
    queue.do(c.CompleteRun(**queue.holder, spent=Cost(MICROS)))
    queue.triggers["d"] = queue.trigger(payload=b"d")
    assert not queue.running()
    queue.do(budget("team", 100))
    assert queue.finish() == "bcd"


@pytest.mark.parametrize(
    "step_aside",
    [
        pytest.param(lambda queue: queue.fail(retryable=False), id="failure"),
        pytest.param(lambda queue: (queue.effect("pay", in_doubt=True), queue.fail()), id="hold"),
        pytest.param(lambda queue: queue.fail(actions=(c.ActionRequest("k", "pay", "{}"),)), id="approval"),
    ],
)
def test_trigger_that_needs_a_person_is_overtaken(step_aside):
    queue = Queue()
    step_aside(queue)
    assert queue.finish() == "bc"


def test_parallel_triggers_start_in_order_but_overtake_a_retry():
    queue = Queue(overlap=Overlap.ALLOW, concurrent_max=2)
    assert queue.running() == "ab"
    queue.fail()
    queue.created = queue.triggers["b"]
    queue.complete()
    assert queue.running() == "c"
